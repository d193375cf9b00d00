"""Protobuf serialization of message contents."""

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.common.serde import (
    config_record_to_proto,
    metric_record_to_proto,
    recorddict_from_proto,
    recorddict_to_proto,
)
from flwr.proto import recorddict_pb2

from fedkd.federation.protocol.wire_sizes import array_bytes, field_bytes, item_bytes


def encode_content(content: RecordDict) -> bytes:
    """Serialize message content deterministically in Flower's wire format."""
    data: bytes = recorddict_to_proto(content).SerializeToString(deterministic=True)
    return data


def decode_content(data: bytes) -> RecordDict:
    """Deserialize the output of :func:`encode_content`."""
    return recorddict_from_proto(recorddict_pb2.RecordDict.FromString(data))


def content_bytes(content: RecordDict) -> int:
    """Return the length of :func:`encode_content`, without copying any array or binary field."""
    return sum(item_bytes(name, _record_bytes(record)) for name, record in content.items())


def _record_bytes(record: ArrayRecord | ConfigRecord | MetricRecord) -> int:
    if isinstance(record, ArrayRecord):
        return sum(
            item_bytes(name, array_bytes(array.dtype, array.shape, len(array.data), array.stype))
            for name, array in record.items()
        )
    if isinstance(record, MetricRecord):
        return int(metric_record_to_proto(record).ByteSize())
    size = 0
    others = ConfigRecord()
    for name, value in record.items():
        data = value.encode() if isinstance(value, str) else value
        if isinstance(data, bytes):
            size += item_bytes(name, field_bytes(len(data)))
        else:
            others[name] = value
    return size + int(config_record_to_proto(others).ByteSize())

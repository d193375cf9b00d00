"""Protobuf serialization of message contents."""

from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.common.serde import (
    config_record_to_proto,
    metric_record_to_proto,
    recorddict_from_proto,
    recorddict_to_proto,
)
from flwr.proto import recorddict_pb2


def encode_content(content: RecordDict) -> bytes:
    """Serialize message content deterministically in Flower's wire format."""
    data: bytes = recorddict_to_proto(content).SerializeToString(deterministic=True)
    return data


def decode_content(data: bytes) -> RecordDict:
    """Deserialize the output of :func:`encode_content`."""
    return recorddict_from_proto(recorddict_pb2.RecordDict.FromString(data))


def content_bytes(content: RecordDict) -> int:
    """Return the length of :func:`encode_content`, without copying any array or binary field."""
    return sum(_item_bytes(name, _record_bytes(record)) for name, record in content.items())


def _record_bytes(record: ArrayRecord | ConfigRecord | MetricRecord) -> int:
    if isinstance(record, ArrayRecord):
        return sum(_item_bytes(name, _array_bytes(array)) for name, array in record.items())
    if isinstance(record, MetricRecord):
        return int(metric_record_to_proto(record).ByteSize())
    size = 0
    others = ConfigRecord()
    for name, value in record.items():
        data = value.encode() if isinstance(value, str) else value
        if isinstance(data, bytes):
            size += _item_bytes(name, _field_bytes(len(data)))
        else:
            others[name] = value
    return size + int(config_record_to_proto(others).ByteSize())


def _array_bytes(array: Array) -> int:
    header = recorddict_pb2.Array(dtype=array.dtype, shape=array.shape, stype=array.stype)
    return int(header.ByteSize()) + (_field_bytes(len(array.data)) if array.data else 0)


def _item_bytes(name: str, value_bytes: int) -> int:
    """Return the size of a named entry of a record. Protobuf omits an empty name."""
    name_bytes = _field_bytes(len(name.encode())) if name else 0
    return _field_bytes(name_bytes + _field_bytes(value_bytes))


def _field_bytes(length: int) -> int:
    """Return the size of a protobuf field: a tag, its length at 7 bits per byte, and its data."""
    return 1 + max(1, (length.bit_length() + 6) // 7) + length

"""Protobuf serialization of message contents."""

from flwr.app import RecordDict
from flwr.common.serde import recorddict_from_proto, recorddict_to_proto
from flwr.proto import recorddict_pb2


def encode_content(content: RecordDict) -> bytes:
    """Serialize message content deterministically in Flower's wire format."""
    data: bytes = recorddict_to_proto(content).SerializeToString(deterministic=True)
    return data


def decode_content(data: bytes) -> RecordDict:
    """Deserialize the output of :func:`encode_content`."""
    return recorddict_from_proto(recorddict_pb2.RecordDict.FromString(data))


def content_bytes(content: RecordDict) -> int:
    """Return the serialized size of message content, excluding framing."""
    return int(recorddict_to_proto(content).ByteSize())

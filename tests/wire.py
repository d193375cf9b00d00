"""Messages as their receiver reads them. A search for secrets finds nothing in compressed bytes."""

from flwr.app import RecordDict

from fedkd.federation._flower.serde import decode_content, encode_content
from fedkd.federation.protocol.compression import decompress_reply, decompress_request

NO_LIMIT = 2**30


def expand(content: RecordDict) -> RecordDict:
    """Decompress a request or a reply."""
    return decompress_request(decompress_reply(content, NO_LIMIT), NO_LIMIT)


def expand_bytes(data: bytes) -> bytes:
    """Decompress a serialized request or reply."""
    return encode_content(expand(decode_content(data)))

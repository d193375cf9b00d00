"""Compress messages just before they are sent, and restore them first thing on receipt.

Ledgers, receipts and ``max_bytes`` refer to uncompressed replies. Otherwise, refusing a reply for
its size would reveal something about values that were never released or charged, and a retry with
another version of the compressor would not match its signed ledger entry.
"""

from __future__ import annotations

import base64
from contextlib import suppress
from functools import lru_cache

from flwr.app import ArrayRecord, ConfigRecord, RecordDict

from fedkd._utils.compression import (
    MIN_BYTES,
    compress,
    compress_array,
    decompress,
    decompress_array,
)
from fedkd.errors import ReleaseError

# The first byte of a compressed field says what the string was.
_TEXT = b"t"
_BASE64 = b"b"
_BASE64_ITEMSIZE = 4  # Such fields hold float32 or float16 arrays.
# Secure aggregation's keys and signatures are random, so compression would make equal runs differ.
_RANDOM_FIELDS = {"terms", "keys", "shares", "participants", "survivors"}


def compress_reply(content: RecordDict) -> RecordDict:
    """Return a reply with each of its arrays compressed separately."""
    result = RecordDict(dict(content))
    for name, record in content.array_records.items():
        # Masked values are uniformly random. A simulation that skips the masks must count as much.
        if "masked" not in record:
            result[name] = ArrayRecord({key: compress_array(a) for key, a in record.items()})
    return result


def decompress_reply(content: RecordDict, max_bytes: int) -> RecordDict:
    """Invert :func:`compress_reply` for an untrusted reply.

    Raises:
        ReleaseError: If an array is corrupt, or all together would expand beyond ``max_bytes``.
    """
    result = RecordDict(dict(content))
    for name, record in content.array_records.items():
        arrays = ArrayRecord()
        for key, array in record.items():
            arrays[key] = decompress_array(array, max_bytes, "arrays")
            max_bytes -= len(arrays[key].data)
        result[name] = arrays
    return result


def compress_request(content: RecordDict) -> RecordDict:
    """Return a request whose long strings, such as arrays in base64, are compressed bytes."""
    result = RecordDict(dict(content))
    for name, record in content.config_records.items():
        fields = dict(record)
        for key, value in record.items():
            if isinstance(value, str) and len(value) >= MIN_BYTES and key not in _RANDOM_FIELDS:
                fields[key] = _compress_field(value)
        result[name] = ConfigRecord(fields)
    return result


def decompress_request(content: RecordDict, max_bytes: int) -> RecordDict:
    """Invert :func:`compress_request` for an untrusted request.

    Raises:
        ReleaseError: If a field is corrupt, or all together would expand beyond ``max_bytes``.
    """
    result = RecordDict(dict(content))
    for name, record in content.config_records.items():
        fields = dict(record)
        for key, value in record.items():
            if isinstance(value, bytes):
                text = _decompress_field(value, max_bytes)
                max_bytes -= len(text)
                fields[key] = _decode_text(text)
        result[name] = ConfigRecord(fields)
    return result


@lru_cache(maxsize=4)  # The requests to all clients share one copy of a student or a generator.
def _compress_field(text: str) -> bytes:
    encoded = text.encode()
    try:
        data = base64.b64decode(encoded, validate=True)
    except ValueError:
        data = b""
    if base64.b64encode(data) == encoded:
        return _BASE64 + compress(data, _BASE64_ITEMSIZE)
    return _TEXT + compress(encoded)


def _decode_text(data: bytes) -> str:
    """Decode a decompressed field, unless no honest sender would have compressed it."""
    if len(data) >= MIN_BYTES:  # This makes the size limit bound the number of fields too.
        with suppress(UnicodeDecodeError):  # Replacing invalid bytes would triple their size.
            return data.decode()
    raise _unknown_encoding()


@lru_cache(maxsize=1)  # Simulated clients share a process, and receive the same student in turn.
def _decompress_field(data: bytes, max_bytes: int) -> bytes:
    """Return the UTF-8 of the original string, which has at most ``max_bytes``."""
    if data.startswith(_BASE64):
        return base64.b64encode(decompress(data[1:], max_bytes // 4 * 3, "request"))
    if data.startswith(_TEXT):
        return decompress(data[1:], max_bytes, "request")
    raise _unknown_encoding()


def _unknown_encoding() -> ReleaseError:
    message = "The $key has a field in an unknown encoding."
    return ReleaseError(message, key="request", code="invalid_compression")

"""Compress messages just before they are sent, and restore them first thing on receipt.

Ledgers, receipts and ``max_bytes`` refer to uncompressed replies. Otherwise, refusing a reply for
its size would reveal something about values that were never released or charged, and a retry with
another version of the compressor would not match its signed ledger entry.

A request's compressed field travels under its name and its type, such as ``block:bytes``. The mark
cannot be in the value, because a binary field may start with any bytes.
"""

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

_BINARY_ITEMSIZE = 4  # Most binary fields hold float32 or float16 arrays.
# Secure aggregation's keys and signatures are random, so compression would make equal runs differ.
_RANDOM_FIELDS = {"terms", "keys", "shares", "participants", "survivors"}
# The requests to all clients share one copy of a student or a generator.
_compress_field = lru_cache(maxsize=4)(compress)
# Simulated clients share a process, and receive the same student in turn.
_decompress_field = lru_cache(maxsize=1)(decompress)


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
    """Return a request whose long strings and binary fields are compressed.

    Example:
        >>> request = RecordDict({"request": ConfigRecord({"block": bytes(5000), "start": 0})})
        >>> list(compress_request(request)["request"])
        ['block:bytes', 'start']
    """
    result = RecordDict(dict(content))
    for name, record in content.config_records.items():
        fields = ConfigRecord()
        for key, value in record.items():
            if (
                not isinstance(value, str | bytes)
                or len(value) < MIN_BYTES
                or key in _RANDOM_FIELDS
            ):
                fields[key] = value
            elif isinstance(value, str):
                fields[f"{key}:str"] = _compress_field(value.encode())
            else:
                fields[f"{key}:bytes"] = _compress_field(value, _BINARY_ITEMSIZE)
        result[name] = fields
    return result


def decompress_request(content: RecordDict, max_bytes: int) -> RecordDict:
    """Invert :func:`compress_request` for an untrusted request.

    No field of the result is marked as compressed. A deployed client relies on that: its service
    applies the operator's size limit here, and the handler's second call must expand nothing more.

    Raises:
        ReleaseError: If a field is corrupt, or all together would expand beyond ``max_bytes``.
    """
    result = RecordDict(dict(content))
    for name, record in content.config_records.items():
        fields = ConfigRecord()
        for key, value in record.items():
            field, _, type_name = key.partition(":")
            if type_name and isinstance(value, bytes):
                data = _decompress_field(value, max_bytes, "request")
                max_bytes -= len(data)
                fields[field] = _decode_field(data, type_name)
            else:
                fields[key] = value
        result[name] = fields
    return result


def _decode_field(data: bytes, type_name: str) -> str | bytes:
    """Give a decompressed field its type, unless no honest sender would have compressed it."""
    # The minimum makes the size limit bound the number of fields too.
    if len(data) >= MIN_BYTES and type_name in ("str", "bytes"):
        with suppress(UnicodeDecodeError):  # Replacing invalid bytes would triple their size.
            return data.decode() if type_name == "str" else data
    message = "The $key has a field in an unknown encoding."
    raise ReleaseError(message, key="request", code="invalid_compression")

"""Tests that compression is lossless, bounded, and counted correctly."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from fedkd._utils.compression import compress, decompress
from fedkd.errors import ReleaseError
from fedkd.federation._flower.serde import content_bytes, encode_content
from fedkd.federation.protocol.compression import (
    compress_reply,
    compress_request,
    decompress_reply,
    decompress_request,
)
from fedkd.federation.protocol.messages import parse_request, request_content
from tests.errors import raises

NOISE = np.random.default_rng(0).bytes(8000)
COUNTS = np.frombuffer(NOISE, np.uint8).astype(np.int64)


def reply(**arrays: np.ndarray) -> RecordDict:
    return RecordDict({"arrays": ArrayRecord({name: Array(a) for name, a in arrays.items()})})


@pytest.mark.parametrize("itemsize", [1, 2, 4, 8])
def test_data_of_any_length_are_restored(itemsize):
    for size in (0, 1, 7, 8, 1003):
        assert decompress(compress(NOISE[:size], itemsize), size, "x") == NOISE[:size]


@pytest.mark.parametrize(
    "array", [COUNTS, COUNTS.reshape(80, 100).T, COUNTS[:0], np.frombuffer(NOISE, "f2"), COUNTS / 3]
)
def test_reply_is_restored_exactly_and_never_grows(array):
    content = reply(values=array)
    size = len(encode_content(content))
    sent = compress_reply(content)
    assert len(encode_content(sent)) <= size
    assert encode_content(decompress_reply(sent, size)) == encode_content(content)


def test_integers_take_about_the_bytes_they_need_unless_they_stand_for_masked_ones():
    assert content_bytes(compress_reply(reply(counts=COUNTS))) < 1.1 * len(COUNTS)
    assert content_bytes(compress_reply(reply(masked=COUNTS))) > COUNTS.nbytes


def test_request_is_restored_exactly_even_if_a_service_has_decompressed_it():
    fields = {"block": NOISE, "words": "é a " * 500, "generator": compress(bytes(5000)), "n": 1}
    sent = compress_request(request_content(fields))
    assert parse_request(sent) == parse_request(decompress_request(sent, 20_000)) == fields
    assert content_bytes(sent) < 1.05 * len(NOISE)


def test_data_cannot_differ_from_their_declared_size():
    data = compress(bytes(10**6))
    lies = [size.to_bytes(8, "little") + data[8:] for size in (0, 100, 10**6 + 1)]
    for forged in (*lies, b"", data[:-1], data + data[9:], data[:8] + b"\0" + data[9:]):
        with raises(ReleaseError, code="invalid_compression"):
            decompress(forged, 10**7, "x")
    with raises(ReleaseError, code="message_too_large", value=2**60):
        decompress((2**60).to_bytes(8, "little") + data[8:], 10**7, "x")


def test_limit_applies_to_all_parts_of_a_message_together():
    with raises(ReleaseError, code="message_too_large"):
        decompress_reply(compress_reply(reply(a=COUNTS, b=COUNTS)), 2 * COUNTS.nbytes)
    request = compress_request(request_content({"text": " " * 4000, "block": bytes(4000)}))
    decompress_request(request, 8000)
    with raises(ReleaseError, code="message_too_large"):
        decompress_request(request, 7999)


def test_byte_count_equals_the_length_of_flowers_serialization():
    for size in (*range(140), *range(16_340, 16_390), 2**21):
        records = {
            "arrays": ArrayRecord({"é": Array("uint8", (size, 0), "", bytes(size))}),
            "fields": ConfigRecord({"": "é" * size, "b": bytes(size), "n": -size, "l": ["a"]}),
            "metrics": MetricRecord({"loss": 0.0}),
            "": ArrayRecord(),
        }
        assert content_bytes(RecordDict(records)) == len(encode_content(RecordDict(records)))


def test_header_cannot_ask_for_a_slow_shuffle():
    data = compress(NOISE, itemsize=400)
    assert decompress(data, len(NOISE), "x") == NOISE
    with raises(ReleaseError, code="invalid_compression"):
        decompress(data[:8] + b"\xff" + data[9:], len(NOISE), "x")


@pytest.mark.parametrize(
    ("key", "data"),
    [
        ("a:str", b""),
        ("a:bytes", b""),
        ("a:str", b"\xff" * 2000),
        ("a:bytes:bytes", compress(NOISE[:1500] + bytes(10**6))),
    ],
    ids=["empty-text", "empty-bytes", "not-utf8", "nested"],
)
def test_fields_that_would_evade_the_limit_are_refused(key, data):
    request = request_content({key: compress(data)})
    with raises(ReleaseError, code="invalid_compression"):
        decompress_request(request, 2000)

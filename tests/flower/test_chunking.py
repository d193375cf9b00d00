"""Round trips and size limits of inline and chunked messages."""

from collections.abc import Callable

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, RecordDict
from flwr.common.serde import message_from_proto, message_to_proto

from fedkd.errors import DeployError
from fedkd.federation._flower.chunking import MAX_INLINE_BYTES, IncomingMessage, OutgoingMessage
from fedkd.federation._flower.process_state import set_identity
from fedkd.federation._flower.serde import encode_content
from tests.errors import raises


def make_message(size: int) -> Message:
    """Return a message with ``size`` float64 values."""
    set_identity(1)
    arrays = ArrayRecord({"probs": Array(np.random.default_rng(0).random(size))})
    metadata = ConfigRecord({"zeta": 1.5, "alpha": "x", "count": 2**40})
    return Message(RecordDict({"release.arrays": arrays, "metadata": metadata}), 7, "query.predict")


def chunk_reader(outgoing: OutgoingMessage) -> Callable[[str], bytes]:
    return {name: chunk.deflate() for name, chunk in outgoing.chunks.items()}.__getitem__


@pytest.mark.parametrize(("size", "inline"), [(5, True), (MAX_INLINE_BYTES // 8, False)])
def test_message_round_trip_preserves_content(size: int, inline: bool) -> None:
    message = make_message(size)
    outgoing = OutgoingMessage.from_message(message)
    incoming = IncomingMessage(outgoing.header, outgoing.tree)
    received = incoming.read(chunk_reader(outgoing))
    assert received is not None and incoming.is_inline is inline is not bool(outgoing.chunks)
    assert encode_content(received.content) == encode_content(message.content)
    assert received.metadata.message_id == message.metadata.message_id
    stored = message_from_proto(message_to_proto(received))  # as the SuperLink relays it
    assert encode_content(stored.content) == encode_content(message.content)


def test_error_reply_round_trip_preserves_reason() -> None:
    reply = Message(Error(8, "died"), reply_to=make_message(1))
    outgoing = OutgoingMessage.from_message(reply)
    received = IncomingMessage(outgoing.header, outgoing.tree).read(chunk_reader(outgoing))
    assert received is not None and received.has_error() and received.error.reason == "died"


@pytest.mark.parametrize("size", [5000, MAX_INLINE_BYTES // 8])
def test_message_over_size_limit_is_rejected(size: int) -> None:
    outgoing = OutgoingMessage.from_message(make_message(size))
    with raises(DeployError, code="message_too_large"):
        IncomingMessage(outgoing.header, outgoing.tree, max_bytes=8 * size).read(
            chunk_reader(outgoing)
        )


def test_repeated_array_chunk_references_count_toward_flower_message_size_limit() -> None:
    outgoing = OutgoingMessage.from_message(make_message(MAX_INLINE_BYTES // 8))
    chunks = {name: chunk.deflate() for name, chunk in outgoing.chunks.items()}
    limit = 2 * MAX_INLINE_BYTES
    assert (
        IncomingMessage(outgoing.header, outgoing.tree, limit).read(chunks.__getitem__) is not None
    )
    once, repeated = b'"arraychunk_ids": [0]', b'"arraychunk_ids": [0%s]' % (b", 0" * 1000)
    bomb = {name: chunk.replace(once, repeated) for name, chunk in chunks.items()}
    assert sum(map(len, bomb.values())) < limit and bomb != chunks
    with raises(DeployError, code="message_too_large"):
        IncomingMessage(outgoing.header, outgoing.tree, limit).read(bomb.__getitem__)

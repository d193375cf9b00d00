"""Messages cross whole or in pieces, and are the same afterwards."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, RecordDict
from flwr.server.superlink.linkstate.utils import dict_to_message, message_to_dict

from fedkd._flower.chunking import MAX_INLINE_BYTES, IncomingMessage, OutgoingMessage
from fedkd._flower.runtime import set_identity
from fedkd._flower.serde import encode_content


def message_of(numbers: int) -> Message:
    """Return a message with so many numbers, eight bytes each."""
    set_identity(1)
    arrays = ArrayRecord({"probs": Array(np.random.default_rng(0).random(numbers))})
    facts = ConfigRecord({"zeta": 1.5, "alpha": "x", "count": 2**40})
    return Message(RecordDict({"release.arrays": arrays, "facts": facts}), 7, "query.predict")


def pieces_of(parcel: OutgoingMessage) -> Callable[[str], bytes]:
    return {name: piece.deflate() for name, piece in parcel.chunks.items()}.__getitem__


@pytest.mark.parametrize(("numbers", "whole"), [(5, True), (MAX_INLINE_BYTES // 8, False)])
def test_content_is_the_same_bytes_after_its_way(numbers: int, whole: bool) -> None:
    message = message_of(numbers)
    parcel = OutgoingMessage.from_message(message)
    arrival = IncomingMessage(parcel.header, parcel.tree)
    arrived = arrival.read(pieces_of(parcel))
    assert arrived is not None and arrival.is_inline is whole is not bool(parcel.chunks)
    assert encode_content(arrived.content) == encode_content(message.content)
    assert arrived.metadata.message_id == message.metadata.message_id
    stored = dict_to_message(message_to_dict(arrived))  # as Flower's server keeps it meanwhile
    assert encode_content(stored.content) == encode_content(message.content)


def test_error_arrives_without_content() -> None:
    reply = Message(Error(8, "died"), reply_to=message_of(1))
    parcel = OutgoingMessage.from_message(reply)
    arrived = IncomingMessage(parcel.header, parcel.tree).read(pieces_of(parcel))
    assert arrived is not None and arrived.has_error() and arrived.error.reason == "died"


@pytest.mark.parametrize("numbers", [5000, MAX_INLINE_BYTES // 8])
def test_reply_that_is_larger_than_agreed_is_refused(numbers: int) -> None:
    parcel = OutgoingMessage.from_message(message_of(numbers))
    with pytest.raises(ValueError, match="larger than agreed"):
        IncomingMessage(parcel.header, parcel.tree, max_bytes=8 * numbers).read(pieces_of(parcel))


def test_reply_of_few_bytes_that_would_fill_the_memory_is_refused() -> None:
    parcel = OutgoingMessage.from_message(message_of(MAX_INLINE_BYTES // 8))
    pieces = {name: piece.deflate() for name, piece in parcel.chunks.items()}
    limit = 2 * MAX_INLINE_BYTES
    assert IncomingMessage(parcel.header, parcel.tree, limit).read(pieces.__getitem__) is not None
    once, often = b'"arraychunk_ids": [0]', b'"arraychunk_ids": [0%s]' % (b", 0" * 1000)
    bomb = {name: piece.replace(once, often) for name, piece in pieces.items()}
    assert sum(map(len, bomb.values())) < limit and bomb != pieces
    with pytest.raises(ValueError, match="once it is put together"):
        IncomingMessage(parcel.header, parcel.tree, limit).read(bomb.__getitem__)

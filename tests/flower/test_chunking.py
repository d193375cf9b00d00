"""Messages cross whole or in pieces, and are the same afterwards."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, RecordDict
from flwr.server.superlink.linkstate.utils import dict_to_message, message_to_dict

from fedkd._flower.chunking import LARGEST_WHOLE, Arrival, Parcel
from fedkd._flower.runtime import set_identity
from fedkd._flower.serde import encode_content


def message_of(numbers: int) -> Message:
    """Return a message with so many numbers, eight bytes each."""
    set_identity(1)
    arrays = ArrayRecord({"probs": Array(np.random.default_rng(0).random(numbers))})
    facts = ConfigRecord({"zeta": 1.5, "alpha": "x", "count": 2**40})
    return Message(RecordDict({"release.arrays": arrays, "facts": facts}), 7, "query.answer")


def pieces_of(parcel: Parcel) -> Callable[[str], bytes]:
    return {name: piece.deflate() for name, piece in parcel.pieces.items()}.__getitem__


@pytest.mark.parametrize(("numbers", "whole"), [(5, True), (LARGEST_WHOLE // 8, False)])
def test_content_is_the_same_bytes_after_its_way(numbers: int, whole: bool) -> None:
    message = message_of(numbers)
    parcel = Parcel.of(message)
    arrival = Arrival(parcel.head, parcel.tree)
    arrived = arrival.read(pieces_of(parcel))
    assert arrived is not None and arrival.is_whole is whole is not bool(parcel.pieces)
    assert encode_content(arrived.content) == encode_content(message.content)
    assert arrived.metadata.message_id == message.metadata.message_id
    stored = dict_to_message(message_to_dict(arrived))  # as Flower's server keeps it meanwhile
    assert encode_content(stored.content) == encode_content(message.content)


def test_error_arrives_without_content() -> None:
    reply = Message(Error(8, "died"), reply_to=message_of(1))
    parcel = Parcel.of(reply)
    arrived = Arrival(parcel.head, parcel.tree).read(pieces_of(parcel))
    assert arrived is not None and arrived.has_error() and arrived.error.reason == "died"


@pytest.mark.parametrize("numbers", [5000, LARGEST_WHOLE // 8])
def test_reply_that_is_larger_than_agreed_is_refused(numbers: int) -> None:
    parcel = Parcel.of(message_of(numbers))
    with pytest.raises(ValueError, match="larger than agreed"):
        Arrival(parcel.head, parcel.tree, limit=8 * numbers).read(pieces_of(parcel))


def test_reply_of_few_bytes_that_would_fill_the_memory_is_refused() -> None:
    parcel = Parcel.of(message_of(LARGEST_WHOLE // 8))
    pieces = {name: piece.deflate() for name, piece in parcel.pieces.items()}
    limit = 2 * LARGEST_WHOLE
    assert Arrival(parcel.head, parcel.tree, limit).read(pieces.__getitem__) is not None
    once, often = b'"arraychunk_ids": [0]', b'"arraychunk_ids": [0%s]' % (b", 0" * 1000)
    bomb = {name: piece.replace(once, often) for name, piece in pieces.items()}
    assert sum(map(len, bomb.values())) < limit and bomb != pieces
    with pytest.raises(ValueError, match="once it is put together"):
        Arrival(parcel.head, parcel.tree, limit).read(bomb.__getitem__)

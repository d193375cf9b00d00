"""What of a message crosses at once, and what follows in pieces.

Flower sends each record and array by a request of its own, which costs most of a message's time.
Here a message of ordinary size crosses as a whole.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import cache

from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.app.message import remove_content_from_message
from flwr.common.serde import message_from_proto, message_to_proto
from flwr.proto.message_pb2 import ConfirmMessageReceivedRequest, ObjectTree
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.proto.node_pb2 import Node
from flwr.supercore.inflatable.inflatable_object import (
    InflatableObject,
    get_all_nested_objects,
    get_object_body,
    get_object_head_values_from_object_content,
    get_object_tree,
    iterate_object_tree,
    no_object_id_recompute,
)
from flwr.supercore.inflatable.inflatable_utils import (
    ObjectUnavailableError,
    inflate_object_from_contents,
    push_objects,
)

from fedkd._flower.runtime import set_message_id
from fedkd._flower.serde import content_bytes

MAX_INLINE_BYTES = 1_000_000  # bytes of content
FRAMING = 65_536  # bytes that Flower may add to it


@dataclass(frozen=True)
class OutgoingMessage:
    """A message as it is sent: whole, or a head without content whose pieces follow."""

    header: ProtoMessage
    tree: ObjectTree
    chunks: dict[str, InflatableObject]

    @classmethod
    def from_message(cls, message: Message) -> OutgoingMessage:
        """Wrap up a message, which gets its number by this."""
        with no_object_id_recompute():
            number = message.object_id
            set_message_id(message, number)
            if message.has_error() or 0 < content_bytes(message.content) <= MAX_INLINE_BYTES:
                return cls(message_to_proto(message), ObjectTree(object_id=number), {})
            head = message_to_proto(remove_content_from_message(message))
            return cls(head, get_object_tree(message), get_all_nested_objects(message))

    def send_chunks(self, push: Callable[[str, bytes], None], wanted: Collection[str]) -> None:
        """Send the pieces that the server lacks."""
        push_objects(self.chunks, push, object_ids_to_push=set(wanted))


@dataclass(frozen=True)
class IncomingMessage:
    """A message that has come, or its head, while some of its pieces may still be under way."""

    header: ProtoMessage
    tree: ObjectTree
    max_bytes: float = math.inf  # bytes that it may have
    chunks: dict[str, bytes] = field(default_factory=dict)

    @property
    def is_inline(self) -> bool:
        """Whether there are no pieces to fetch."""
        return self.header.HasField("error") or self.header.content.ByteSize() > 0

    def acknowledgment(self, node: Node) -> ConfirmMessageReceivedRequest:
        """Return what lets the server forget the pieces."""
        return ConfirmMessageReceivedRequest(
            node=node, run_id=self.header.metadata.run_id, message_object_id=self.tree.object_id
        )

    def read(self, pull: Callable[[str], bytes]) -> Message | None:
        """Fetch the pieces that have come since; return the message once all are there."""
        if self.is_inline:
            if self.header.ByteSize() > self.max_bytes:
                raise ValueError("larger than agreed")
            return message_from_proto(self.header)
        try:
            for piece in iterate_object_tree(self.tree):
                if piece.object_id not in self.chunks:
                    self.chunks[piece.object_id] = pull(piece.object_id)
                    if sum(map(len, self.chunks.values())) > self.max_bytes:
                        raise ValueError("larger than agreed")
        except ObjectUnavailableError:
            return None
        if inflated_size(self.tree.object_id, self.chunks) > self.max_bytes:
            raise ValueError("larger than agreed once it is put together")
        message = inflate_object_from_contents(self.tree.object_id, self.chunks)
        assert isinstance(message, Message)
        set_message_id(message, self.tree.object_id)
        return message


def inflated_size(name: str, objects: Mapping[str, bytes]) -> int:
    """Return the bytes of an object with all that it names, each as often as it does.

    An array can name one piece a million times, a record one array: few bytes that fill a memory.
    """

    @cache
    def size(name: str) -> int:
        kind, children, _ = get_object_head_values_from_object_content(objects[name])
        if kind == Array.__name__:
            chunks = json.loads(get_object_body(objects[name], Array))["arraychunk_ids"]
            children = [children[chunk] for chunk in chunks]
        elif kind in (RecordDict.__name__, ArrayRecord.__name__):
            record = RecordDict if kind == RecordDict.__name__ else ArrayRecord
            children = list(json.loads(get_object_body(objects[name], record)).values())
        return len(objects[name]) + sum(size(child) for child in children)

    return size(name)

"""Transfer small Flower messages in a single request and large ones in chunks.

Flower transfers each record and array in a separate HTTP request, which dominates latency.
An inline message needs only one request.
"""

import json
import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import cache

from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.app.message import remove_content_from_message
from flwr.common.serde import message_from_proto, message_to_proto
from flwr.proto.message_pb2 import Message as ProtoMessage
from flwr.proto.message_pb2 import ObjectTree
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

from fedkd.federation._flower.process_state import set_message_id
from fedkd.federation._flower.serde import content_bytes
from fedkd.federation.network import check_size

MAX_INLINE_BYTES = 1_000_000
FRAMING_BYTES = 65_536  # Upper bound on Flower's overhead per message.
UNREADABLE = 3  # The error code of a reply that is malformed, or will never come.


@dataclass(frozen=True)
class OutgoingMessage:
    """A serialized message: either inline, or a header whose content follows in chunks."""

    header: ProtoMessage
    tree: ObjectTree
    chunks: dict[str, InflatableObject]

    @classmethod
    def from_message(cls, message: Message) -> OutgoingMessage:
        """Serialize a message and assign its message ID."""
        with no_object_id_recompute():
            message_id = message.object_id
            set_message_id(message, message_id)
            if message.has_error() or 0 < content_bytes(message.content) <= MAX_INLINE_BYTES:
                return cls(message_to_proto(message), ObjectTree(object_id=message_id), {})
            header = message_to_proto(remove_content_from_message(message))
            return cls(header, get_object_tree(message), get_all_nested_objects(message))

    def send_chunks(self, push: Callable[[str, bytes], None], object_ids: Collection[str]) -> None:
        """Upload the chunks that the SuperLink requested."""
        push_objects(self.chunks, push, object_ids_to_push=set(object_ids))


@dataclass(frozen=True)
class IncomingMessage:
    """A received message whose chunks may still be in transit."""

    header: ProtoMessage
    tree: ObjectTree
    max_bytes: float = math.inf
    chunks: dict[str, bytes] = field(default_factory=dict)

    @property
    def is_inline(self) -> bool:
        """Whether the header contains the complete message."""
        return self.header.HasField("error") or self.header.content.ByteSize() > 0

    def read(self, pull: Callable[[str], bytes]) -> Message | None:
        """Fetch the available chunks and return the message, or None if it is incomplete."""
        if self.is_inline:
            check_size(self.header.ByteSize(), self.max_bytes)
            return message_from_proto(self.header)
        try:
            for chunk in iterate_object_tree(self.tree):
                if chunk.object_id not in self.chunks:
                    self.chunks[chunk.object_id] = pull(chunk.object_id)
                    check_size(sum(map(len, self.chunks.values())), self.max_bytes)
        except ObjectUnavailableError:
            return None
        check_size(inflated_size(self.tree.object_id, self.chunks), self.max_bytes)
        message = inflate_object_from_contents(self.tree.object_id, self.chunks)
        assert isinstance(message, Message)
        set_message_id(message, self.tree.object_id)
        return message


def inflated_size(name: str, objects: Mapping[str, bytes]) -> int:
    """Return an object's size in bytes after reassembly, counting every reference to a child.

    This detects decompression bombs, such as an array that references one chunk a million times.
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

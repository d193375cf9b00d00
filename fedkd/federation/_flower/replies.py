"""Wait for the replies to requests, and watch the nodes meanwhile.

A SuperLink does not answer for a node that has gone offline, so only the list of connected nodes
tells a slow client from a lost one. Deployments and a user's Flower app share this loop.
"""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from flwr.app import Message
from flwr.serverapp import Grid

from fedkd.federation._flower.node import backoff


@dataclass
class Pending[ReplyT]:
    """A request that is still awaited.

    Attributes:
        request: The message as sent.
        since: The start of its timeout.
        may_take_long: Whether the timeout starts again whenever its node is seen online.
        reply: What has arrived of its reply.
        offline_since: When its node was first missed, or infinity while that is online.
    """

    request: Message
    since: float
    may_take_long: bool = False
    reply: ReplyT | None = None
    offline_since: float = math.inf


class NodeWatcher[ReplyT](ABC):
    """The waiting of a grid. Subclasses fetch and read the replies.

    Attributes:
        max_offline_seconds: The wait ends once all nodes that have not replied have been offline
            for this long.
    """

    max_offline_seconds = math.inf

    @abstractmethod
    def get_node_ids(self) -> Iterable[int]:
        """Return the nodes that are connected."""

    @abstractmethod
    def _fetch(self, waiting: Mapping[str, Pending[ReplyT]], timeout: float) -> None:
        """Give the requests, by message ID, any new ``reply``."""

    @abstractmethod
    def _read(self, pending: Pending[ReplyT], seconds: float) -> Message | None:
        """Return the reply if it is complete, ``seconds`` after the request."""

    @abstractmethod
    def _discard(self, pending: Pending[ReplyT]) -> None:
        """Forget a request that is no longer awaited."""

    def _receive(
        self, sent: Iterable[Pending[ReplyT]], start: float, timeout: float
    ) -> Iterator[Message]:
        """Yield replies as they arrive, until the others time out or their nodes are lost."""
        waiting = {pending.request.metadata.message_id: pending for pending in sent}
        try:
            while waiting:
                self._fetch(waiting, timeout)
                self._note_outages(list(waiting.values()))
                polled = time.monotonic()  # Others may reply while the caller handles a reply.
                for key, pending in list(waiting.items()):
                    reply = self._read(pending, polled - start)
                    if reply is not None or polled - pending.since > timeout:
                        self._discard(waiting.pop(key))
                    if reply is not None:
                        yield reply
                offline_seconds = (polled - pending.offline_since for pending in waiting.values())
                if all(seconds > self.max_offline_seconds for seconds in offline_seconds):
                    return
                if self._must_pause(waiting.values()):
                    backoff(start)
        finally:
            for pending in waiting.values():
                self._discard(pending)

    def _must_pause(self, waiting: Iterable[Pending[ReplyT]]) -> bool:
        """Return whether the next ``_fetch`` would return at once."""
        return True

    def _note_outages(self, waiting: list[Pending[ReplyT]]) -> None:
        is_silent = any(pending.reply is None for pending in waiting)
        online = set(self.get_node_ids()) if is_silent else set()
        now = time.monotonic()
        for pending in waiting:
            if pending.reply is not None:
                pending.offline_since = math.inf
            elif pending.request.metadata.dst_node_id not in online:
                pending.offline_since = min(pending.offline_since, now)
            else:
                pending.offline_since = math.inf
                if pending.may_take_long:
                    pending.since = now


class WatchedGrid(NodeWatcher[Message]):
    """What fedkd's server needs of a user's grid, without the wait for nodes that are lost.

    Args:
        grid: Flower's connection to the nodes.
        max_offline_seconds: The time that a node has to return, after Flower has missed it.
    """

    def __init__(self, grid: Grid, max_offline_seconds: float) -> None:
        self._grid = grid
        self.max_offline_seconds = max_offline_seconds

    def get_node_ids(self) -> Iterable[int]:
        """Return the nodes that are connected."""
        return self._grid.get_node_ids()

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages, and yield the replies that arrive within ``timeout`` seconds."""
        sent = list(messages)
        accepted = set(self._grid.push_messages(sent))
        start = time.monotonic()
        waiting = (Pending[Message](m, start) for m in sent if m.metadata.message_id in accepted)
        return self._receive(waiting, start, timeout or math.inf)

    def _fetch(self, waiting: Mapping[str, Pending[Message]], timeout: float) -> None:
        for reply in self._grid.pull_messages(list(waiting)):
            if pending := waiting.get(reply.metadata.reply_to_message_id):
                pending.reply = reply

    def _read(self, pending: Pending[Message], seconds: float) -> Message | None:
        return pending.reply

    def _discard(self, pending: Pending[Message]) -> None:
        """Flower's ``Grid`` cannot withdraw a request, which expires instead."""

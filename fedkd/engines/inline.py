"""The inline engine: a Grid that calls the unmodified ClientApp, here or in workers."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator

from flwr.app import Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid

from fedkd._flower.runtime import Run, set_identity, set_message_id
from fedkd._flower.serde import decode_content, encode_content
from fedkd.engines.apps import client_app
from fedkd.engines.workers import parallel_starmap
from fedkd.run_directory import RunDirectory

UserConfig = dict[str, bool | float | int | str]
MessageHook = Callable[[str, Message, bytes], None]
GridFactory = Callable[[RunDirectory, UserConfig], Grid]
_RUN_ID = 1
_SERVER_NODE = 1
_FIRST_NODE = 10
_CLIENT_EXCEPTION = 2


class SimulationGrid(Grid):
    """What the grids of simulations have in common: they make messages without a SuperLink."""

    def create_message(
        self,
        content: RecordDict,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Message:
        """Return a message to one node."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)


class InlineGrid(SimulationGrid):
    """Runs every client in this process, one after the other, or side by side in workers.

    Contents cross as the bytes that Flower would send, so neither side can reach into the other's
    memory and the bytes counted here are those of the wire. ``tap`` sees each content:
    (direction 'down' or 'up', message, bytes). An ``app`` runs in this process; without one the
    installed app does, in the workers of the run where it has some.
    """

    def __init__(
        self,
        app: ClientApp | None,
        num_clients: int,
        run_config: UserConfig,
        on_message: MessageHook | None = None,
    ) -> None:
        self._app = app
        self._tap = on_message
        self._run: Run | None = None
        self._replies: dict[str, Message] = {}
        self._sent = 0
        set_identity(_SERVER_NODE, _RUN_ID)
        self._contexts = {
            _FIRST_NODE + index: Context(
                run_id=_RUN_ID,
                node_id=_FIRST_NODE + index,
                node_config={"partition-id": index, "num-partitions": num_clients},
                state=RecordDict(),
                run_config=dict(run_config),
            )
            for index in range(num_clients)
        }

    def set_run(self, run: Run) -> None:
        """Set the run this grid belongs to."""
        self._run = run

    @property
    def run(self) -> Run:
        """Return the run this grid belongs to."""
        if self._run is None:
            raise RuntimeError("The inline grid was given no run")
        return self._run

    def get_node_ids(self) -> Iterable[int]:
        """Return the nodes, one a client."""
        return list(self._contexts)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Hand each message to its client and keep the replies."""
        identifiers = []
        for message, reply, _ in self._deliver(messages):
            identifiers.append(message.metadata.message_id)
            self._replies[identifiers[-1]] = reply
        return identifiers

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Return the replies to these messages."""
        return [self._replies.pop(i) for i in list(message_ids) if i in self._replies]

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send the messages and return the replies that came within ``timeout`` seconds.

        Clients take turns here, so each has the whole time to itself.
        """
        answers = self._deliver(messages)
        return [reply for _, reply, seconds in answers if timeout is None or seconds <= timeout]

    def _deliver(self, messages: Iterable[Message]) -> Iterator[tuple[Message, Message, float]]:
        """Yield each message, its client's reply and the seconds that this took, in order."""
        sent: deque[Message] = deque()

        def tasks() -> Iterator[tuple[Message, Context]]:
            for message in messages:
                self._sent += 1
                set_message_id(message, f"message-{self._sent}")
                message.content = self._cross("down", message)
                sent.append(message)
                yield message, self._contexts[message.metadata.dst_node_id]

        if self._app is None:
            answers = parallel_starmap(handle_message, tasks())
        else:
            answers = (handle_message(*task, self._app) for task in tasks())
        for reply, seconds in answers:
            message = sent.popleft()
            if reply.has_content():
                reply.content = self._cross("up", reply)
            set_message_id(reply, f"{message.metadata.message_id}-reply")
            yield message, reply, seconds

    def _cross(self, direction: str, message: Message) -> RecordDict:
        data = encode_content(message.content)
        if self._tap is not None:
            self._tap(direction, message, data)
        return decode_content(data)


def handle_message(
    message: Message, context: Context, app: ClientApp | None = None
) -> tuple[Message, float]:
    """Return a client's reply and the seconds that it took; any fault of its becomes an error.

    Args:
        message: the request.
        context: of the client's node.
        app: what the client runs; the installed one when absent.
    """
    start = time.monotonic()
    set_identity(context.node_id, _RUN_ID)
    try:
        reply = (app or client_app())(message, context)
    except Exception as error:
        reply = Message(Error(_CLIENT_EXCEPTION, type(error).__name__), reply_to=message)
    finally:
        set_identity(_SERVER_NODE, _RUN_ID)
    return reply, time.monotonic() - start

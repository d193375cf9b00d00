"""The inline engine: a Flower grid that calls the ClientApp directly or in worker processes."""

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
    """Base class for Flower grids that work without a SuperLink."""

    _run: Run | None = None

    def set_run(self, run: Run) -> None:
        """Set the run that this Flower ``Grid`` belongs to."""
        self._run = run

    @property
    def run(self) -> Run:
        """Return the run this grid belongs to."""
        if self._run is None:
            raise RuntimeError("Call set_run() before accessing the grid's run.")
        return self._run

    def create_message(
        self,
        content: RecordDict,
        message_type: str,
        dst_node_id: int,
        group_id: str,
        ttl: float | None = None,
    ) -> Message:
        """Create a message addressed to one node."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)


class InlineGrid(SimulationGrid):
    """A Flower grid that simulates all clients on this machine.

    Messages are serialized in Flower's wire format, so the two sides share no objects and byte
    counts match a deployment. ``on_message`` receives the direction ("down" or "up"), the message
    and its bytes. A custom ``app`` runs in this process; the default uses the worker pool, if any.
    """

    def __init__(
        self,
        app: ClientApp | None,
        num_clients: int,
        run_config: UserConfig,
        on_message: MessageHook | None = None,
    ) -> None:
        self._app = app
        self._on_message = on_message
        self._replies: dict[str, Message] = {}
        self._num_sent = 0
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

    def get_node_ids(self) -> Iterable[int]:
        """Return one node ID per client."""
        return list(self._contexts)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Deliver the messages and store the replies for :meth:`pull_messages`."""
        message_ids = []
        for message, reply, _ in self._deliver(messages):
            message_ids.append(message.metadata.message_id)
            self._replies[message_ids[-1]] = reply
        return message_ids

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Return the replies to these messages."""
        return [self._replies.pop(i) for i in list(message_ids) if i in self._replies]

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages and return the replies that each took at most ``timeout`` seconds."""
        results = self._deliver(messages)
        return [reply for _, reply, seconds in results if timeout is None or seconds <= timeout]

    def _deliver(self, messages: Iterable[Message]) -> Iterator[tuple[Message, Message, float]]:
        """Yield each message with its reply and processing time in seconds, in order."""
        sent: deque[Message] = deque()

        def tasks() -> Iterator[tuple[Message, Context]]:
            for message in messages:
                self._num_sent += 1
                set_message_id(message, f"message-{self._num_sent}")
                message.content = self._transmit("down", message)
                sent.append(message)
                yield message, self._contexts[message.metadata.dst_node_id]

        if self._app is None:
            results = parallel_starmap(handle_message, tasks())
        else:
            results = (handle_message(*task, self._app) for task in tasks())
        for reply, seconds in results:
            message = sent.popleft()
            if reply.has_content():
                reply.content = self._transmit("up", reply)
            set_message_id(reply, f"{message.metadata.message_id}-reply")
            yield message, reply, seconds

    def _transmit(self, direction: str, message: Message) -> RecordDict:
        data = encode_content(message.content)
        if self._on_message is not None:
            self._on_message(direction, message, data)
        return decode_content(data)


def handle_message(
    message: Message, context: Context, app: ClientApp | None = None
) -> tuple[Message, float]:
    """Run the ClientApp and return its reply and duration. Exceptions become error replies."""
    start = time.monotonic()
    set_identity(context.node_id, _RUN_ID)
    try:
        reply = (app or client_app())(message, context)
    except Exception as error:
        reply = Message(Error(_CLIENT_EXCEPTION, type(error).__name__), reply_to=message)
    finally:
        set_identity(_SERVER_NODE, _RUN_ID)
    return reply, time.monotonic() - start

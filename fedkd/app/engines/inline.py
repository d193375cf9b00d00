"""The Flower grid of a simulation, which runs the ClientApp as one task per message."""

import copy
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from flwr.app import Context, Error, Message, RecordDict, UserConfig
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid

from fedkd._utils.disk import raise_if_disk_full
from fedkd._utils.gradient_steps import StepCounter, use_counter
from fedkd._utils.heartbeat import ACTIVITY
from fedkd._utils.seeds import derive_seed
from fedkd.app.engines.apps import simulated_client_app
from fedkd.federation._flower.process_state import Run, set_identity, set_message_id
from fedkd.federation._flower.serde import decode_content, encode_content
from fedkd.federation.protocol.messages import REQUEST, ROUND
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.statistic_steps import FINAL_STUDENT
from fedkd.federation.tasks import Task, run_tasks

MessageHook = Callable[[str, Message, bytes], None]
GridFactory = Callable[[RunDirectory, UserConfig], Grid]
_RUN_ID = 1
_SERVER_NODE = 1
_FIRST_NODE = 10
_CLIENT_EXCEPTION = 2
_LIGHT_REQUESTS = ("query.describe", "query.secagg_keys")


class InlineGrid(Grid):
    """A Flower grid that simulates all clients without a SuperLink.

    Messages are serialized in Flower's wire format, so the two sides share no objects and byte
    counts match a deployment.

    Args:
        app: Replacement for fedkd's simulated ClientApp.
        num_clients: Number of clients.
        run_config: Flower run configuration.
        on_message: Receives the direction ("down" or "up"), each message and its bytes.
        task_options: Maps a client index and message type to the options of its :class:`Task`. If
            None, all clients run in this process.
    """

    _run: Run | None = None

    def __init__(
        self,
        app: ClientApp | None,
        num_clients: int,
        run_config: UserConfig,
        on_message: MessageHook | None = None,
        task_options: Callable[[int, Message], dict[str, Any]] | None = None,
    ) -> None:
        self._task_options = task_options
        self._app = app
        self._on_message = on_message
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
        """Create a message addressed to one node.

        Args:
            content: Records to send.
            message_type: Selects the ClientApp's handler, such as ``train.send``.
            dst_node_id: ID of the receiving node.
            group_id: Flower's label for related messages, such as those of one round.
            ttl: Time to live in seconds, or None for Flower's default.
        """
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> Iterable[int]:
        """Return one node ID per client."""
        return list(self._contexts)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Required by Flower's ``Grid``, but the server only calls :meth:`send_and_receive`."""
        raise NotImplementedError

    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> Iterable[Message]:
        """Required by Flower's ``Grid`` and unused, like :meth:`push_messages`."""
        raise NotImplementedError

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages and yield the replies of clients that never idled for ``timeout``.

        Clients run as the result is iterated, so that their replies need not all be in memory.
        """
        sent = list(messages)
        for message in sent:
            self._num_sent += 1
            set_message_id(message, f"message-{self._num_sent}")
        return self._deliver(sent, timeout or math.inf)

    def _deliver(self, messages: list[Message], timeout: float) -> Iterator[Message]:
        """Yield the replies that arrive in time, in order."""
        options = None if all(map(_is_light, messages)) else self._task_options

        def tasks() -> Iterator[Task[Message | None]]:
            for message in map(copy.copy, messages):  # Each client's copy is freed after its task.
                message.content = self._transmit("down", message)
                node = message.metadata.dst_node_id
                context = self._contexts[node]
                folder = Path(str(context.run_config["run-folder"])) if options else None
                extra = options(node - _FIRST_NODE, message) if options else {}
                arguments = message, context, self._app, timeout, folder
                seed = _request_seed(message, context)
                yield Task(handle_message, arguments, seed=seed, timeout=timeout, **extra)

        replies = run_tasks(tasks()) if options else (task.run() for task in tasks())
        for message, reply in zip(messages, replies, strict=True):
            if reply is not None:
                if reply.has_content():
                    reply.content = self._transmit("up", reply)
                set_message_id(reply, f"{message.metadata.message_id}-reply")
                yield reply

    def _transmit(self, direction: str, message: Message) -> RecordDict:
        data = encode_content(message.content)
        if self._on_message is not None:
            self._on_message(direction, message, data)
        return decode_content(data)


def _is_light(message: Message) -> bool:
    """Tell whether a request uses no model, so that a worker would cost more than handling it."""
    fields: Mapping[str, object] = message.content.config_records.get(REQUEST, {})
    if fields.get("block") == b"":  # of a linked input. The final student is evaluated on arrival.
        return fields.get("input") != FINAL_STUDENT.name or fields["stop"] != fields["size"]
    return message.metadata.message_type in _LIGHT_REQUESTS


def _request_seed(message: Message, context: Context) -> int:
    """Derive a client's seed from what it is asked, which is the same in a resumed run."""
    fields: Mapping[str, object] = message.content.config_records.get(REQUEST, {})
    purpose = repr([context.run_config.get("seed"), fields.get("step"), fields.get(ROUND)])
    return derive_seed(0, str(context.node_id), 0, f"{purpose} from {fields.get('start', 0)}")


def handle_message(
    message: Message, context: Context, app: ClientApp | None, timeout: float, folder: Path | None
) -> Message | None:
    """Run the ClientApp and return its reply, or None if it idled for more than ``timeout``.

    Args:
        message: The server's request.
        context: The node's Flower context.
        app: The ClientApp, or None to load the installed one in this process.
        timeout: Longest allowed period without activity, in seconds.
        folder: A worker's own path of the run directory, or None to use the one in ``context``.

    Returns:
        The reply, or None after a timeout. An exception becomes an error reply that has only the
        name of its type.

    Raises:
        OSError: If the disk is full, which is a failure of the simulation and not of this client.
    """
    if folder is not None:
        config = {**context.run_config, "run-folder": str(folder)}
        context = Context(_RUN_ID, context.node_id, context.node_config, context.state, config)
    ACTIVITY.reset()
    with ACTIVITY.busy():
        app = app or simulated_client_app()
    set_identity(context.node_id, _RUN_ID)
    try:
        with use_counter(StepCounter()):  # The server in this process must not count these steps.
            reply = app(message, context)
    except Exception as error:
        raise_if_disk_full(error)
        reply = Message(Error(_CLIENT_EXCEPTION, type(error).__name__), reply_to=message)
    finally:
        set_identity(_SERVER_NODE, _RUN_ID)
    return reply if ACTIVITY.max_idle <= timeout else None

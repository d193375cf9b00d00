"""Process and message state that Flower's own runtime normally sets."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from flwr.app import Message
from flwr.supercore.run import Run
from flwr.supercore.task_identity import TaskIdentity

__all__ = ["Run", "keep_identity", "set_identity", "set_message_id"]


def set_identity(node_id: int, run_id: int = 1, task_id: int = 1) -> None:
    """Set the sender of new messages in this process; ``Message()`` requires one."""
    TaskIdentity.task_id = task_id
    TaskIdentity.run_id = run_id
    TaskIdentity.node_id = node_id


@contextmanager
def keep_identity() -> Iterator[None]:
    """Restore the sender afterward. Flower would drop the later messages of a calling ServerApp."""
    with ExitStack() as undo:
        with suppress(RuntimeError):  # Outside a Flower app, there is none.
            identity = TaskIdentity.node_id, TaskIdentity.run_id, TaskIdentity.task_id
            undo.callback(set_identity, *identity)
        yield


def set_message_id(message: Message, message_id: str) -> None:
    """Assign a message ID, which is read-only in the public API."""
    message.metadata.__dict__["_message_id"] = message_id

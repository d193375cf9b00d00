"""Process and message state that Flower's own runtime normally sets."""

from flwr.app import Message
from flwr.supercore.run import Run
from flwr.supercore.task_identity import TaskIdentity

__all__ = ["Run", "set_identity", "set_message_id"]


def set_identity(node_id: int, run_id: int = 1, task_id: int = 1) -> None:
    """Set the sender of new messages in this process; ``Message()`` requires one."""
    TaskIdentity.task_id = task_id
    TaskIdentity.run_id = run_id
    TaskIdentity.node_id = node_id


def set_message_id(message: Message, message_id: str) -> None:
    """Assign a message ID, which is read-only in the public API."""
    message.metadata.__dict__["_message_id"] = message_id

"""The clients' app as Ray's actors run it: the same app, found in the same files."""

from __future__ import annotations

import os
import platform
import sys
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from fedkd._utils.files import BUNDLED_DIR
from fedkd.engines.apps import client_app, code_hash

ROOT = BUNDLED_DIR.parents[1]
CODE_MISMATCH_PREFIX = "another fedkd:"
_PARTITION = "partition-id"


@dataclass(frozen=True)
class DriverInfo:
    """Where a run was started: the code's place and digest, and the working directory."""

    location: str
    code_hash: str
    working_dir: str


@dataclass
class Assignment:
    """What the clients are to do: the run configuration, and which client each node stands for.

    ``order[i]`` is the client of Flower's i-th node.
    """

    config: dict[str, bool | float | int | str] = field(default_factory=dict)
    order: tuple[int, ...] = ()


class RayClientApp(ClientApp):
    """Calls the clients' app, or ``app`` instead, with the assignment in its context.

    Flower's simulation gives clients no run configuration. Ray pickles this object anew for each
    message, so whatever ``assignment`` holds when a message goes out reaches the actor with it.
    """

    def __init__(self, origin: DriverInfo, app: ClientApp | None, assignment: Assignment) -> None:
        super().__init__()
        self.origin = origin
        self.app = app
        self.assignment = assignment

    def __call__(self, message: Message, context: Context) -> Message:
        """Run the app for one message and release the GPU memory that it leaves unused."""
        check_same_code(self.origin)
        app = self.app or client_app()
        node = int(str(context.node_config[_PARTITION]))
        config = {**context.node_config, _PARTITION: self.assignment.order[node]}
        try:
            return app(
                message,
                Context(
                    run_id=context.run_id,
                    node_id=context.node_id,
                    node_config=config,
                    state=context.state,
                    run_config=dict(self.assignment.config),
                ),
            )
        finally:
            _release_gpu()


@cache
def check_same_code(origin: DriverInfo) -> None:
    """Take over the run's working directory; raises where this process found other code."""
    if code_location() != origin.location and code_hash() != origin.code_hash:
        raise RuntimeError(f"{CODE_MISMATCH_PREFIX} {code_location()}")
    if Path(origin.working_dir).is_dir():
        os.chdir(origin.working_dir)


def code_location() -> str:
    """Return host and folder that this process has its code from."""
    return f"{platform.node()}:{ROOT}"


def _release_gpu() -> None:
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        torch.cuda.empty_cache()

"""Run the ClientApp inside Ray actors and verify that they use the driver's code."""

from __future__ import annotations

import os
import platform
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from fedkd._utils.files import BUNDLED_DIR
from fedkd.cache.keys import code_hash
from fedkd.engines.apps import client_app

ROOT = BUNDLED_DIR.parents[1]
CODE_MISMATCH_PREFIX = "another fedkd:"
_PARTITION = "partition-id"


@dataclass(frozen=True)
class DriverInfo:
    """The code location, source hash and working directory of the Ray driver."""

    location: str
    code_hash: str
    working_dir: str


class RayClientApp(ClientApp):
    """A ClientApp wrapper that injects the run configuration and the client index.

    Flower's simulation gives clients no run configuration. Ray pickles this object for every
    message, so actors always receive the current ``config`` and ``order``.
    """

    def __init__(self, origin: DriverInfo, app: ClientApp | None, num_clients: int) -> None:
        super().__init__()
        self.origin = origin
        self.app = app
        self.config: dict[str, bool | float | int | str] = {}
        self.order = tuple(range(num_clients))  # the client on each of Flower's nodes

    def __call__(self, message: Message, context: Context) -> Message:
        """Handle one message, then release cached GPU memory."""
        check_same_code(self.origin)
        app = self.app or client_app()
        node = int(str(context.node_config[_PARTITION]))
        config = {**context.node_config, _PARTITION: self.order[node]}
        run_config = dict(self.config)
        context = Context(context.run_id, context.node_id, config, context.state, run_config)
        try:
            return app(message, context)
        finally:
            torch = sys.modules.get("torch")
            if torch is not None and torch.cuda.is_initialized():
                torch.cuda.empty_cache()


@cache
def check_same_code(origin: DriverInfo) -> None:
    """Verify that this actor runs the driver's code, and adopt the driver's working directory."""
    if code_location() != origin.location and code_hash() != origin.code_hash:
        raise RuntimeError(f"{CODE_MISMATCH_PREFIX} {code_location()}")
    if Path(origin.working_dir).is_dir():
        os.chdir(origin.working_dir)


def code_location() -> str:
    """Return the location of the imported fedkd package as ``HOST:DIRECTORY``."""
    return f"{platform.node()}:{ROOT}"

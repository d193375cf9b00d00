"""Close a Ray instance to the network and to the machine's other users.

Whoever reaches Ray's ports can run code, and by default it listens on all interfaces, in older
releases without authentication. It has switches for both, but reads them only once per process. It
has none for its requests to the clouds' metadata services. So this module uses its internals.
"""

import os
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from ipaddress import ip_address
from unittest.mock import patch

import ray
from ray._private import services

from fedkd.errors import EngineError

# Despite its name, "0" keeps Ray on the loopback address on Linux too.
CLUSTER_VARIABLE = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"
TOKEN_VARIABLE = "RAY_AUTH_TOKEN"
_CORE = import_module("ray._raylet")  # compiled, without type stubs


@contextmanager
def private_ray(token: str | None = None) -> Iterator[None]:
    """Make a Ray that this process starts in the block listen on loopback and require a token.

    The token exists only in the environment of this process and its children. All settings are
    restored afterward, so that the process can join another cluster. Shut Ray down before that.

    Args:
        token: The secret of an instance to which a node is added. By default, a new one is drawn.

    Raises:
        EngineError: If the installed Ray ignores these settings.
    """
    variables = {
        CLUSTER_VARIABLE: "0",
        "RAY_AUTH_MODE": "token",
        TOKEN_VARIABLE: token or secrets.token_hex(32),
    }
    with ExitStack() as undo:
        undo.callback(_reload_authentication)
        undo.enter_context(patch.dict(os.environ, variables))
        _reload_authentication()
        # The variable only reaches new processes. This one has read it when it imported Ray.
        loopback = patch.object(services, "node_ip_address_from_perspective", lambda _: "127.0.0.1")
        undo.enter_context(loopback)
        # Even without a dashboard, Ray starts its API server to collect usage statistics. That asks
        # three metadata services which cloud this is, also if the statistics are turned off.
        undo.enter_context(patch.object(services, "start_api_server", return_value=(None, None)))
        _check_private()
        yield


def _reload_authentication() -> None:
    # In the other order, a thread that is still running could look for a token that is gone.
    _CORE.Config.initialize("")
    _CORE.AuthenticationTokenLoader.instance().reset_cache()


def _check_private() -> None:
    needs_token = _CORE.get_authentication_mode() == _CORE.AuthenticationMode.TOKEN
    address = ray.util.get_node_ip_address()  # type: ignore[no-untyped-call]  # untyped in Ray
    if not (needs_token and ip_address(address).is_loopback):
        raise EngineError(
            "Ray $value would be open to the network, so fedkd does not start it.",
            value=ray.__version__,
            code="ray_not_private",
            hint='Install the Ray of constraints.txt, or set `run.backend = "inline"`.',
        )

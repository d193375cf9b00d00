"""Flower's SuperLink with access control: ``python3 -P -m fedkd.deploy.superlink TOKEN NODES …``.

Flower does not authenticate requests to start runs or register nodes. Here, a request must carry
a client's key or the control token, or come from the local executor, so endpoints added by future
Flower versions are closed by default. Remaining arguments are ``flower-superlink`` options.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hmac
import ipaddress
import re
import sys
import time
from contextlib import suppress
from functools import lru_cache
from http import HTTPStatus
from pathlib import Path

from starlette.datastructures import Headers
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from fedkd._flower.superlink import (
    FLEET_PREFIX,
    NODE_KEY,
    RUN_TOKEN,
    RUNTIME_PREFIX,
    serve_superlink,
)
from fedkd.deploy.certificates import read_public_key
from fedkd.errors import DeployError

_KEY_CACHE_SECONDS = 1.0
_MAX_BODY_CHUNKS = 8  # A legitimate pull is only a few bytes long.
_MAX_WAIT_SECONDS = 60
# _PULLS maps a path to the header that identifies the caller, _PUSHES to the pull path it wakes.
_PULLS = {f"{FLEET_PREFIX}pull-messages": NODE_KEY, f"{RUNTIME_PREFIX}pull-messages": RUN_TOKEN}
_PUSHES = {
    f"{RUNTIME_PREFIX}push-messages": f"{FLEET_PREFIX}pull-messages",
    f"{FLEET_PREFIX}push-messages": f"{RUNTIME_PREFIX}pull-messages",
}


class AccessControl:
    """ASGI middleware that rejects unauthorized requests with HTTP 403.

    ``token`` grants access to every path outside the Fleet API. ``nodes`` is the directory of the
    clients' public keys; deleting a key revokes it within a second.
    """

    def __init__(self, app: ASGIApp, token: str, nodes: Path) -> None:
        self.app = app
        self.nodes = nodes
        self._bearer = f"Bearer {token}".encode()
        self._keys: set[bytes] = set()
        self._read_at = -_KEY_CACHE_SECONDS

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward a request, or reject it before reading its body."""
        reason = None if scope["type"] == "lifespan" else self._rejection_reason(scope)
        handler = self.app if reason is None else JSONResponse({"detail": reason}, 403)
        await handler(scope, receive, send)

    def _rejection_reason(self, scope: Scope) -> str | None:
        headers = Headers(scope=scope)
        if scope["path"].startswith(FLEET_PREFIX):
            valid = self._is_client(headers.getlist(NODE_KEY))
            return None if valid else "This node's key is not in the server's nodes/ directory."
        if scope["path"].startswith(RUNTIME_PREFIX) and _is_local(scope):
            return None  # Flower authenticates the executor with a separate secret.
        bearers = [value.encode() for value in headers.getlist("authorization")]
        valid = len(bearers) == 1 and hmac.compare_digest(bearers[0], self._bearer)
        return None if valid else "This request requires the deployment's control token."

    def _is_client(self, keys: list[str]) -> bool:
        """Check that a request names exactly one authorized public key (Flower verifies it)."""
        if time.monotonic() - self._read_at > _KEY_CACHE_SECONDS:
            files = sorted(self.nodes.glob("*.pub"))
            self._keys = _readable_keys(tuple((file, file.stat().st_mtime_ns) for file in files))
            self._read_at = time.monotonic()
        try:
            return len(keys) == 1 and base64.b64decode(keys[0], validate=True) in self._keys
        except binascii.Error:
            return False


class LongPolling:
    """ASGI middleware that keeps a request for messages open until some may be available.

    It waits at most ``Prefer: wait=SECONDS`` (RFC 7240), and only if nothing has been pushed since
    the caller's last pull.
    """

    def __init__(self, app: ASGIApp) -> None:
        self.app = app
        self._pushes = dict.fromkeys(_PULLS, 0)
        self._push_events = {path: asyncio.Event() for path in _PULLS}
        # Per caller: the push count at its last pull, and the maximum wait for its next one.
        self._last_pull: dict[tuple[str, str | None], tuple[int, int]] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request, delaying pulls for which no message is available."""
        path = scope.get("path", "")
        if path in _PULLS:
            await self._handle_pull(path, scope, receive, send)
            return
        await self.app(scope, receive, send)
        if path in _PUSHES:
            pull_path = _PUSHES[path]
            self._pushes[pull_path] += 1
            self._push_events[pull_path].set()
            self._push_events[pull_path] = asyncio.Event()

    async def _handle_pull(self, path: str, scope: Scope, receive: Receive, send: Send) -> None:
        chunks = [await receive()]
        while chunks[-1].get("more_body") and len(chunks) < _MAX_BODY_CHUNKS:
            chunks.append(await receive())
        caller = (path, Headers(scope=scope).get(_PULLS[path]))
        seen, max_wait = self._last_pull.get(caller, (-1, 0))
        seconds = 0 if chunks[-1].get("more_body") else min(_requested_wait(scope), max_wait)
        if seen == self._pushes[path] and seconds and await self._wait(path, receive, seconds):
            return  # A message pulled for a disconnected caller would be lost.
        pushes, status, size = self._pushes[path], 0, 0

        async def replay() -> Message:
            return chunks.pop(0) if chunks else await receive()

        async def record_response(message: Message) -> None:
            nonlocal status, size
            status, size = message.get("status", status), size + len(message.get("body", b""))
            await send(message)

        await self.app(scope, replay, record_response)
        if status == HTTPStatus.OK:  # Flower has authenticated the caller.
            # A node pulls one message at a time, so another may already be queued.
            may_have_more = size and path.startswith(FLEET_PREFIX)
            self._last_pull[caller] = pushes, 1 if may_have_more else _MAX_WAIT_SECONDS

    async def _wait(self, path: str, receive: Receive, seconds: int) -> bool:
        """Wait for a push or the timeout, and return whether the caller disconnected."""
        closed = asyncio.ensure_future(receive())
        pushed = asyncio.ensure_future(self._push_events[path].wait())
        await asyncio.wait({closed, pushed}, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        pushed.cancel()
        return not closed.cancel()


def main() -> None:
    """Run the SuperLink until the process is terminated."""
    token_file, nodes = Path(sys.argv.pop(1)), Path(sys.argv.pop(1))
    token = token_file.read_text(encoding="ascii").strip()
    serve_superlink(lambda app: AccessControl(LongPolling(app), token, nodes))


def _requested_wait(scope: Scope) -> int:
    wait = re.fullmatch(r"wait=(\d{1,2})", Headers(scope=scope).get("prefer", ""))
    return 0 if wait is None else int(wait[1])


def _is_local(scope: Scope) -> bool:
    client = scope.get("client")
    return client is not None and ipaddress.ip_address(client[0]).is_loopback


@lru_cache(maxsize=1)
def _readable_keys(files: tuple[tuple[Path, int], ...]) -> set[bytes]:
    """Read the valid public keys. The modification times serve to invalidate the cache."""
    keys = set()
    for file, _ in files:
        with suppress(DeployError):  # `fedkd deploy up` reports invalid keys.
            keys.add(read_public_key(file))
    return keys


if __name__ == "__main__":
    main()

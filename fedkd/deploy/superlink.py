"""Flower's SuperLink with access control: ``python3 -P -m fedkd.deploy.superlink TOKEN NODES …``.

Flower asks nobody who may start runs or let in nodes. Here a request passes if it comes from a node
with a client's key, from the executor on this machine, or with the deployment's token; so whatever
else a later Flower serves is closed. What follows are options of ``flower-superlink``.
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

_KEYS_SECONDS = 1.0
_MAX_PIECES = 8  # in which a question for messages may come; it is a few bytes long
_LONGEST_WAIT = 60
# Where messages are asked for, with the header that names who asks, and where they are sent to it.
_PULLS = {f"{FLEET_PREFIX}pull-messages": NODE_KEY, f"{RUNTIME_PREFIX}pull-messages": RUN_TOKEN}
_PUSHES = {
    f"{RUNTIME_PREFIX}push-messages": f"{FLEET_PREFIX}pull-messages",
    f"{FLEET_PREFIX}push-messages": f"{RUNTIME_PREFIX}pull-messages",
}


class AccessControl:
    """ASGI application that answers 403 in place of another to whoever may not ask it.

    Args:
        app: the application behind it.
        token: opens every path that is not for nodes.
        nodes: folder with the clients' public keys; one that is removed is refused within a second.
    """

    def __init__(self, app: ASGIApp, token: str, nodes: Path) -> None:
        self.app = app
        self.nodes = nodes
        self._bearer = f"Bearer {token}".encode()
        self._keys: set[bytes] = set()
        self._read_at = -_KEYS_SECONDS

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request on, or refuse it before its body is read."""
        reason = None if scope["type"] == "lifespan" else self._refusal(scope)
        answer = self.app if reason is None else JSONResponse({"detail": reason}, 403)
        await answer(scope, receive, send)

    def _refusal(self, scope: Scope) -> str | None:
        """Return why a request is refused, or None."""
        headers = Headers(scope=scope)
        if scope["path"].startswith(FLEET_PREFIX):
            known = self._is_client(headers.getlist(NODE_KEY))
            return None if known else "This node's key is not in the server's folder nodes/."
        if scope["path"].startswith(RUNTIME_PREFIX) and _is_local(scope):
            return None  # the executor: it proves itself to Flower by a secret of its own
        bearers = [value.encode() for value in headers.getlist("authorization")]
        known = len(bearers) == 1 and hmac.compare_digest(bearers[0], self._bearer)
        return None if known else "This needs the token of the deployment."

    def _is_client(self, keys: list[str]) -> bool:
        """Whether a node names one key and it is a client's; Flower checks its signature."""
        if time.monotonic() - self._read_at > _KEYS_SECONDS:
            files = sorted(self.nodes.glob("*.pub"))
            self._keys = _readable_keys(tuple((file, file.stat().st_mtime_ns) for file in files))
            self._read_at = time.monotonic()
        try:
            return len(keys) == 1 and base64.b64decode(keys[0], validate=True) in self._keys
        except binascii.Error:
            return False


class LongPolling:
    """ASGI application that keeps a question for messages until there may be some.

    For as long as whoever asks would wait, by ``Prefer: wait=SECONDS`` (RFC 7240), and only where
    it has had everything that was sent before.
    """

    def __init__(self, app: ASGIApp) -> None:
        self.app = app
        self._sent = dict.fromkeys(_PULLS, 0)  # how often anything was sent that a path tells of
        self._news = {path: asyncio.Event() for path in _PULLS}
        # What had been sent when each asked last, and how long it may be kept until more is.
        self._told: dict[tuple[str, str | None], tuple[int, int]] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request, later where it is one for messages and there is none."""
        path = scope.get("path", "")
        if path in _PULLS:
            await self._answer(path, scope, receive, send)
            return
        await self.app(scope, receive, send)
        if path in _PUSHES:
            reader = _PUSHES[path]
            self._sent[reader] += 1
            self._news[reader].set()
            self._news[reader] = asyncio.Event()

    async def _answer(self, path: str, scope: Scope, receive: Receive, send: Send) -> None:
        question = [await receive()]
        while question[-1].get("more_body") and len(question) < _MAX_PIECES:
            question.append(await receive())
        asker = (path, Headers(scope=scope).get(_PULLS[path]))
        told, patience = self._told.get(asker, (-1, 0))
        seconds = 0 if question[-1].get("more_body") else min(_seconds(scope), patience)
        if told == self._sent[path] and seconds and await self._has_left(path, receive, seconds):
            return  # a message for it would be lost
        sent, status, size = self._sent[path], 0, 0

        async def repeat() -> Message:
            return question.pop(0) if question else await receive()

        async def note(message: Message) -> None:
            nonlocal status, size
            status, size = message.get("status", status), size + len(message.get("body", b""))
            await send(message)

        await self.app(scope, repeat, note)
        if status == HTTPStatus.OK:  # whoever asked is who it says
            # A node is told of one message at a time: another may be there already.
            self._told[asker] = sent, 1 if size and path.startswith(FLEET_PREFIX) else _LONGEST_WAIT

    async def _has_left(self, path: str, receive: Receive, seconds: int) -> bool:
        """Wait for news; return whether the asker has gone meanwhile."""
        left = asyncio.ensure_future(receive())
        news = asyncio.ensure_future(self._news[path].wait())
        await asyncio.wait({left, news}, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        news.cancel()
        return not left.cancel()


def main() -> None:
    """Serve until the process is ended."""
    token_file, nodes = Path(sys.argv.pop(1)), Path(sys.argv.pop(1))
    token = token_file.read_text(encoding="ascii").strip()
    serve_superlink(lambda app: AccessControl(LongPolling(app), token, nodes))


def _seconds(scope: Scope) -> int:
    """Return for how long whoever asks would wait."""
    wait = re.fullmatch(r"wait=(\d{1,2})", Headers(scope=scope).get("prefer", ""))
    return 0 if wait is None else int(wait[1])


def _is_local(scope: Scope) -> bool:
    client = scope.get("client")
    return client is not None and ipaddress.ip_address(client[0]).is_loopback


@lru_cache(maxsize=1)
def _readable_keys(files: tuple[tuple[Path, int], ...]) -> set[bytes]:
    """Return the keys in files, read anew once one of them changes."""
    keys = set()
    for file, _ in files:
        try:
            keys.add(read_public_key(file))
        except DeployError:
            continue  # `fedkd deploy up` names it
    return keys


if __name__ == "__main__":
    main()

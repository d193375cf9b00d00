"""Access control and long polling in front of Flower's SuperLink.

Flower does not authenticate requests to start runs or register nodes. Here, a request must carry
a client's key or the control token, or come from the local executor, so endpoints added by future
Flower versions are closed by default.
"""

import asyncio
import hmac
import ipaddress
import logging
import re
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus

from starlette.datastructures import Headers
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from fedkd._utils.logs import printable
from fedkd.errors import DeployError, FedkdError
from fedkd.federation._flower.superlink import (
    FLEET_PREFIX,
    NODE_KEY,
    RUN_TOKEN,
    RUNTIME_PREFIX,
    signing_key,
)
from fedkd.federation.deployment_settings import (
    JOBS_PATH,
    MEMBER_PATH,
    PROBE_HEADER,
    PROTOCOL_HEADER,
    TOKEN_FILE,
    check_protocol,
)
from fedkd.federation.network import WRONG_CLOCK, check_size

logger = logging.getLogger(__name__)

_MAX_BODY_CHUNKS = 8  # A legitimate pull is only a few bytes long.
_MAX_WAIT_SECONDS = 60
# _PULLS maps a path to the header that identifies the caller, _PUSHES to the pull path it wakes.
_PULLS = {f"{FLEET_PREFIX}pull-messages": NODE_KEY, f"{RUNTIME_PREFIX}pull-messages": RUN_TOKEN}
_PUSHES = {
    f"{RUNTIME_PREFIX}push-messages": f"{FLEET_PREFIX}pull-messages",
    f"{FLEET_PREFIX}push-messages": f"{RUNTIME_PREFIX}pull-messages",
}


@dataclass
class AccessControl:
    """ASGI middleware that rejects unauthorized, incompatible and oversized requests.

    Attributes:
        token: Grants access to the jobs and metrics and, from this machine, to Flower's own API.
        members: Returns the names of the current clients by PEM-encoded public key.
        max_bytes: Size limit of a client's or submitter's request body.
        counts: Number of requests ``served`` and ``refused``.
    """

    app: ASGIApp
    token: str
    members: Callable[[], dict[bytes, str]]
    max_bytes: int
    counts: dict[str, int]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Forward a request, or reject it before reading its body."""
        try:
            if scope["type"] != "lifespan":
                self._authorize(scope, Headers(scope=scope))
            is_probe = "user" in scope and PROBE_HEADER in Headers(scope=scope)
            app = _answer_probe if is_probe else self.app
            await app(scope, receive, send)
            self.counts["served"] += 1
        except FedkdError as error:
            self.counts["refused"] += 1
            logger.warning(printable(f"Refused {scope['client'][0]} {scope['path']}: {error}"))
            # A stock SuperNode shows `detail` if `code` is a number and the status is not 403.
            status = 403 if error.code in ("unknown_key", "invalid_token", WRONG_CLOCK) else 400
            body = {"code": status, "detail": str(error), "key": error.key, "reason": error.code}
            await JSONResponse(body, status)(scope, receive, send)

    def _authorize(self, scope: Scope, headers: Headers) -> None:
        path = scope["path"]
        reads = scope.get("method") in ("GET", "HEAD")
        if (reads and path == "/health") or (path.startswith(RUNTIME_PREFIX) and _is_local(scope)):
            return  # Flower authenticates the executor with a separate secret.
        if path.startswith((FLEET_PREFIX, MEMBER_PATH)):
            scope["user"] = self._identify(headers)
        else:
            bearers = [value.encode() for value in headers.getlist("authorization")]
            is_valid = hmac.compare_digest(b",".join(bearers), f"Bearer {self.token}".encode())
            if not is_valid or not (path.startswith((JOBS_PATH, "/metrics")) or _is_local(scope)):
                message = "This request requires the deployment's control token."
                raise DeployError(message, key=TOKEN_FILE, code="invalid_token")
            if path.startswith(JOBS_PATH):
                check_protocol(headers.get(PROTOCOL_HEADER))
        size = "inf" if "transfer-encoding" in headers else headers.get("content-length", "0")
        check_size(float(size), self.max_bytes)

    def _identify(self, headers: Headers) -> str:
        if PROTOCOL_HEADER not in headers:
            raise DeployError(
                "A stock Flower SuperNode cannot join a fedkd server.",
                code="stock_supernode",
                hint="Run `fedkd deploy up` on the client. To keep your SuperNodes, use "
                "`fedkd.flower` with a stock SuperLink (see docs/own-code.md).",
            )
        check_protocol(headers[PROTOCOL_HEADER])
        key = signing_key(headers) if len(headers.getlist(NODE_KEY)) == 1 else None
        if (name := self.members().get(key or b"")) is None:
            message = "This client's key is not in the roster."
            hint = "The coordinator admits keys with `fedkd deploy admit`."
            raise DeployError(message, code="unknown_key", hint=hint)
        return name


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
        pushes = self._pushes[path]
        status = 0
        size = 0

        async def replay() -> Message:
            return chunks.pop(0) if chunks else await receive()

        async def record_response(message: Message) -> None:
            nonlocal status, size
            status = message.get("status", status)
            size += len(message.get("body", b""))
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


async def _answer_probe(scope: Scope, receive: Receive, send: Send) -> None:
    """Discard a client's test upload, and confirm that all of it has arrived."""
    while (await receive()).get("more_body"):
        pass
    await Response(status_code=HTTPStatus.NO_CONTENT)(scope, receive, send)


def _requested_wait(scope: Scope) -> int:
    wait = re.fullmatch(r"wait=(\d{1,2})", Headers(scope=scope).get("prefer", ""))
    return 0 if wait is None else int(wait[1])


def _is_local(scope: Scope) -> bool:
    client = scope.get("client")
    return client is not None and ipaddress.ip_address(client[0]).is_loopback

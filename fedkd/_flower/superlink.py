"""Startup of Flower's SuperLink, with two patches to its handling of nodes."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import uvicorn
from fastapi import HTTPException
from flwr.proto.fleet_pb2 import PushMessagesRequest, PushMessagesResponse
from flwr.server.superlink.linkstate import LinkState
from flwr.server.superlink.linkstate.sql_linkstate import SqlLinkState
from flwr.supercore.constant import FLEET_HTTP_PUBLIC_KEY_HEADER, TASK_TOKEN_HEADER, NodeStatus
from flwr.supercore.state.schema.linkstate_models import Node
from flwr.superlink.servicer.fleet import fleet_handlers
from sqlalchemy import delete
from starlette.types import ASGIApp

from fedkd._flower.chunking import FRAMING_BYTES, MAX_INLINE_BYTES

FLEET_PREFIX, RUNTIME_PREFIX = "/v1/fleet/", "/v1/runtime/"
NODE_KEY, RUN_TOKEN = FLEET_HTTP_PUBLIC_KEY_HEADER, TASK_TOKEN_HEADER
_SHUTDOWN_SECONDS = 2  # Otherwise, open long polls would delay shutdown.
_KEEP_ALIVE_SECONDS = 75  # A TLS handshake costs more than several requests.


def restrict_nodes_to_replies() -> None:
    """Patch Flower so that a node can only send replies, and only under its own node ID.

    Otherwise, a client could impersonate the server and send requests to other clients.
    """
    push = fleet_handlers.push_messages

    def push_replies(request: PushMessagesRequest, state: LinkState) -> PushMessagesResponse:
        for message in request.messages_list:
            is_sender = message.metadata.src_node_id == request.node.node_id
            if not is_sender or not message.metadata.reply_to_message_id:
                raise HTTPException(403, "A node may only send replies under its own node ID.")
            if message.ByteSize() > MAX_INLINE_BYTES + FRAMING_BYTES:  # Replies are pulled in bulk.
                raise HTTPException(403, "Large replies must be sent in chunks.")
        return push(request=request, state=state)

    fleet_handlers.push_messages = push_replies


def allow_key_reregistration() -> None:
    """Patch Flower so that a revoked node key can be registered again."""
    create = SqlLinkState.create_node

    def recreate(state: SqlLinkState, *, public_key: bytes, **kwargs: Any) -> int:
        revoked = Node.public_key == public_key, Node.status == NodeStatus.UNREGISTERED
        with state.session() as session:
            session.execute(delete(Node).where(*revoked))
        return create(state, public_key=public_key, **kwargs)

    SqlLinkState.create_node = recreate  # type: ignore[method-assign, assignment]


def serve_superlink(middleware: Callable[[ASGIApp], ASGIApp]) -> None:
    """Run Flower's SuperLink server behind ASGI ``middleware``, with options from ``sys.argv``."""
    from flwr.supercore.http_logging import get_uvicorn_log_config  # noqa: PLC0415
    from flwr.superlink.cli.flower_superlink import (  # noqa: PLC0415
        SuperLinkLifespan,
        _parse_superlink_lifespan_config,
    )
    from flwr.superlink.main import create_app  # noqa: PLC0415

    config = _parse_superlink_lifespan_config()
    restrict_nodes_to_replies()
    allow_key_reregistration()
    uvicorn.run(
        middleware(create_app(config, SuperLinkLifespan)),
        host=config.host,
        port=config.port,
        proxy_headers=False,  # X-Forwarded-For could spoof a loopback address.
        timeout_keep_alive=_KEEP_ALIVE_SECONDS,
        timeout_graceful_shutdown=_SHUTDOWN_SECONDS,
        log_config=get_uvicorn_log_config(logging.INFO),
        ssl_keyfile=config.ssl_keyfile,
        ssl_certfile=config.ssl_certfile,
    )

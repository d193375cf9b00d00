"""The server's way to the clients: what goes wrong with one reply costs no other."""

from __future__ import annotations

from types import SimpleNamespace

import httpx
import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.proto.message_pb2 import PullObjectRequest, PullObjectResponse
from flwr.proto.runtime_pb2 import (
    PullAppMessagesRequest,
    PullAppMessagesResponse,
    PushAppMessagesRequest,
    PushAppMessagesResponse,
)

from fedkd._flower import executor
from fedkd._flower.chunking import MAX_INLINE_BYTES, IncomingMessage, OutgoingMessage
from fedkd._flower.executor import UNREADABLE, LongPollingGrid
from fedkd._flower.runtime import set_identity
from fedkd.protocol.messages import max_reply_bytes, request_content


def busy_server() -> SimpleNamespace:
    """Return a server that fails once, then has all replies; no piece of the first can be had."""
    requests: list[Message] = []
    failures = [httpx.Response(500, request=httpx.Request("POST", "https://server"))]

    def push(request: PushAppMessagesRequest) -> PushAppMessagesResponse:
        for head, tree in zip(request.messages_list, request.message_object_trees, strict=True):
            message = IncomingMessage(head, tree).read(lambda piece: b"")
            assert message is not None
            requests.append(message)
        return PushAppMessagesResponse(session_id="one")

    def pull(request: PullAppMessagesRequest) -> PullAppMessagesResponse:
        if failures:
            failures.pop().raise_for_status()
        parcels = []
        for number, message in enumerate(requests):
            arrays = ArrayRecord({"probs": Array(np.zeros(5 if number else MAX_INLINE_BYTES))})
            parcels.append(
                OutgoingMessage.from_message(
                    Message(RecordDict({"arrays": arrays}), reply_to=message)
                )
            )
        return PullAppMessagesResponse(
            messages_list=[parcel.header for parcel in parcels],
            message_object_trees=[parcel.tree for parcel in parcels],
        )

    def pull_piece(request: PullObjectRequest) -> PullObjectResponse:
        raise httpx.ReadTimeout("too slow")

    return SimpleNamespace(
        PushMessages=push, PullMessages=pull, PullObject=pull_piece, PushObject=None
    )


def test_server_that_fails_and_a_piece_that_never_comes_end_no_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_identity(1)
    monkeypatch.setattr(executor, "_runtime_client", lambda *_: busy_server())
    fields = {"request_id": "a", "attempt": 0, "limit": 10 * MAX_INLINE_BYTES}
    requests = [Message(request_content(fields), node, "query.predict") for node in (7, 8)]
    replies = list(
        LongPollingGrid("server:1", b"", "run", max_reply_bytes).send_and_receive(
            requests, timeout=60
        )
    )
    failed = {reply.metadata.reply_to_message_id: reply.has_error() for reply in replies}
    assert failed == {
        request.metadata.message_id: node == 7
        for request, node in zip(requests, (7, 8), strict=True)
    }
    assert {reply.error.code for reply in replies if reply.has_error()} == {UNREADABLE}

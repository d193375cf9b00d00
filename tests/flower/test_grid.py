"""Fault isolation between replies in the long-polling grid."""

from types import SimpleNamespace

import httpx
import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.proto.message_pb2 import PullObjectRequest, PullObjectResponse
from flwr.proto.runtime_pb2 import (
    GetNodesResponse,
    PullAppMessagesRequest,
    PullAppMessagesResponse,
    PushAppMessagesRequest,
    PushAppMessagesResponse,
)

from fedkd.federation._flower import executor
from fedkd.federation._flower.chunking import MAX_INLINE_BYTES, IncomingMessage, OutgoingMessage
from fedkd.federation._flower.executor import UNREADABLE, LongPollingGrid
from fedkd.federation._flower.process_state import set_identity
from fedkd.federation.protocol.messages import max_reply_bytes, request_content


def flaky_server() -> SimpleNamespace:
    """Return a SuperLink stub whose first pull fails and whose first reply's chunks time out."""
    requests: list[Message] = []
    failures = [httpx.Response(500, request=httpx.Request("POST", "https://server"))]

    def push(request: PushAppMessagesRequest) -> PushAppMessagesResponse:
        for header, tree in zip(request.messages_list, request.message_object_trees, strict=True):
            message = IncomingMessage(header, tree).read(lambda chunk: b"")
            assert message is not None
            requests.append(message)
        return PushAppMessagesResponse(session_id="one")

    def pull(request: PullAppMessagesRequest) -> PullAppMessagesResponse:
        if failures:
            failures.pop().raise_for_status()
        replies = []
        for index, message in enumerate(requests):
            arrays = ArrayRecord({"probs": Array(np.zeros(5 if index else MAX_INLINE_BYTES))})
            replies.append(
                OutgoingMessage.from_message(
                    Message(RecordDict({"arrays": arrays}), reply_to=message)
                )
            )
        return PullAppMessagesResponse(
            messages_list=[outgoing.header for outgoing in replies],
            message_object_trees=[outgoing.tree for outgoing in replies],
        )

    def pull_chunk(request: PullObjectRequest) -> PullObjectResponse:
        raise httpx.ReadTimeout("too slow")

    return SimpleNamespace(
        PushMessages=push,
        PullMessages=pull,
        PullObject=pull_chunk,
        PushObject=None,
        ConfirmMessageReceived=lambda request: None,
        GetNodes=lambda request: GetNodesResponse(),
    )


@pytest.mark.slow
def test_grid_retries_server_error_and_isolates_unreadable_reply(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    set_identity(1)
    monkeypatch.setattr(executor, "_runtime_client", lambda *_: flaky_server())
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

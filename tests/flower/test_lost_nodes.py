"""A user's grid answers for no lost node, so fedkd watches the nodes."""

from types import SimpleNamespace

import pytest
from flwr.app import Message, RecordDict

from fedkd.federation._flower import replies
from fedkd.federation._flower.process_state import set_identity, set_message_id

HOUR = 3600


@pytest.mark.parametrize(
    ("offline", "grace", "replied", "seconds"),
    [
        (range(5, 2 * HOUR), 0, [7], 10),  # Only the slow node is awaited.
        (range(5, 2 * HOUR), 60, [7], 66),
        (range(5, 30), 60, [7, 8], 40),  # It returns in time.
        (range(0), 0, [7], HOUR + 1),  # It stays silent, which only the timeout ends.
    ],
)
def test_wait_ends_once_the_silent_nodes_are_lost(monkeypatch, offline, grace, replied, seconds):
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(replies, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(replies, "backoff", lambda _: setattr(clock, "now", clock.now + 1))
    set_identity(1)
    requests = {str(node): Message(RecordDict(), node, "query") for node in (7, 8, 9)}
    for key, request in requests.items():
        set_message_id(request, key)
    due = {"7": 10, "8": 40 if 8 in replied else None}
    grid = SimpleNamespace(
        push_messages=lambda _: ["7", "8", ""],  # The SuperLink refuses the third.
        pull_messages=lambda keys: [
            Message(RecordDict(), reply_to=requests[key]) for key in keys if due[key] == clock.now
        ],
        get_node_ids=lambda: [7] if clock.now in offline else [7, 8],
    )
    received = replies.WatchedGrid(grid, grace).send_and_receive(requests.values(), timeout=HOUR)
    assert [int(reply.metadata.reply_to_message_id) for reply in received] == replied
    assert clock.now == seconds

"""Polling a run's status during transient and permanent server outages."""

from __future__ import annotations

from types import SimpleNamespace

import httpx
import pytest

from fedkd.deploy import submit

COMPLETED = submit.COMPLETED


def fake_control(*replies: str) -> SimpleNamespace:
    """Return a Control API stub that reports these statuses in order and repeats the last.

    An empty string simulates a connection error.
    """
    remaining = list(replies)

    def status(run: int) -> str:
        reply = remaining.pop(0) if len(remaining) > 1 else remaining[0]
        if not reply:
            raise httpx.ConnectError("connection refused")
        return reply

    stopped: list[int] = []
    return SimpleNamespace(
        status=status, stream_logs=lambda run: iter(()), stop=stopped.append, stopped=stopped
    )


@pytest.fixture(autouse=True)
def short_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("POLL_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(submit, name, 0.001)
    monkeypatch.setattr(submit, "UNRESPONSIVE_TIMEOUT", 0.2)


def test_follow_run_retries_after_transient_connection_errors() -> None:
    control = fake_control("running", "", "", "running", "", COMPLETED)
    submit.follow_run(control, 1, "runs/any/0", lambda line: None)
    assert not control.stopped


def test_follow_run_raises_if_server_stays_unreachable() -> None:
    control = fake_control("running", "")
    with pytest.raises(httpx.ConnectError):
        submit.follow_run(control, 1, "runs/any/0", lambda line: None)
    assert not control.stopped, "a stop request cannot reach the server"

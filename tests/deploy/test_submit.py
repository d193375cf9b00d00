"""Following a run on a server that is out of reach for a while, or for good."""

from __future__ import annotations

from types import SimpleNamespace

import httpx
import pytest

from fedkd.deploy import submit

COMPLETED = submit.COMPLETED


def server(*replies: str) -> SimpleNamespace:
    """Return a control interface that tells these statuses, "" for none, the last for ever."""
    left = list(replies)

    def status(run: int) -> str:
        reply = left.pop(0) if len(left) > 1 else left[0]
        if not reply:
            raise httpx.ConnectError("connection refused")
        return reply

    stopped: list[int] = []
    return SimpleNamespace(
        status=status, stream_logs=lambda run: iter(()), stop=stopped.append, ended=stopped
    )


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("POLL_SECONDS", "RETRY_SECONDS"):
        monkeypatch.setattr(submit, name, 0.001)
    monkeypatch.setattr(submit, "UNRESPONSIVE_TIMEOUT", 0.2)


def test_a_run_is_not_given_up_for_a_moment_without_an_answer() -> None:
    control = server("running", "", "", "running", "", COMPLETED)
    submit.follow_run(control, 1, "runs/any/0", lambda line: None)
    assert not control.ended


def test_a_server_that_stays_away_is_told_in_the_end() -> None:
    control = server("running", "")
    with pytest.raises(httpx.ConnectError):
        submit.follow_run(control, 1, "runs/any/0", lambda line: None)
    assert not control.ended, "nobody is there to stop the run"

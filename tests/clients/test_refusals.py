"""Tests that a deployed client's refusals do not leak private data."""

from __future__ import annotations

from clients import refusals
from clients.teachers.classifier_client import ClassifierClient
from fedkd.errors import DataError, PolicyError
from fedkd.federation._flower.serde import encode_content
from tests.errors import assert_refused

RUN = "0123456789ab/0"


def test_data_dependent_errors_are_redacted_and_eventually_pause_the_client(deployed, monkeypatch):
    private = DataError("only 3 rows say 'gout'", key="gout", value=3, code="rare_label")
    errors = iter([private, KeyError("gout"), *[ValueError()] * 9])

    def fail(client):
        raise next(errors)

    monkeypatch.setattr(ClassifierClient, "train", fail)
    monkeypatch.setattr(refusals, "MAX_REDACTED_REFUSALS", 4)
    runs = [f"{RUN[:-1]}{seed}" for seed in range(6)]  # Failures are counted across runs.
    replies = [deployed.request(run, "train", run) for run in runs]
    assert len({encode_content(reply) for reply in replies[:4]}) == 1
    assert_refused(replies[0], DataError, key=None, code="withheld")
    assert not any(b"gout" in encode_content(reply) for reply in replies)
    for reply in replies[4:]:
        assert_refused(reply, PolicyError, code="too_many_refusals")
    log = "".join((deployed.directory(run) / "errors.log").read_text() for run in runs[:2])
    assert "only 3 rows say 'gout'" in log and "KeyError" in log


def test_privacy_policy_errors_reach_the_server_unredacted(deployed):
    deployed.set_policy(RUN, allow=())
    assert_refused(deployed.request(RUN, "train"), PolicyError, key="allow.predictions")

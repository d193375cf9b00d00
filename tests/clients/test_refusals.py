"""Tests that a deployed client's refusals do not leak private data."""

import pytest
import torch

from clients import refusals
from clients.teachers.classifier_client import ClassifierClient
from fedkd.errors import DataError, PolicyError
from fedkd.federation._flower.serde import encode_content
from fedkd.federation.protocol.messages import Failure, refusal_content
from tests.errors import assert_refused
from tests.models.own_modules import Net, built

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


@pytest.mark.parametrize("kind", [RuntimeError, ValueError, torch.OutOfMemoryError])
def test_exception_in_a_module_gives_the_constant_reply(kind, deployed, monkeypatch):
    class Failing(Net):
        def forward(self, x):
            raise kind("CUDA error for Mrs Quill")

    monkeypatch.setattr(ClassifierClient, "train", lambda _: built(Failing))
    reason = "DataError: The request failed. See errors.log on the client."
    expected = refusal_content(Failure(reason, "DataError", code="withheld"))
    assert encode_content(deployed.request(RUN, "train")) == encode_content(expected)
    assert "Quill" in (deployed.directory(RUN) / "errors.log").read_text()


def test_privacy_policy_errors_reach_the_server_unredacted(deployed):
    deployed.set_policy(RUN, allow=())
    assert_refused(deployed.request(RUN, "train"), PolicyError, key="allow.predictions")

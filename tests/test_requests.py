"""The request kinds shared by privacy policies, fault injection and ledgers."""

from __future__ import annotations

from typing import get_args

import pytest

from clients.simulation.faults import FAULT_STAGES
from fedkd.federation.faults import FaultsConfig, FaultStage
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.requests import REQUESTS, RequestKind


def test_request_specs_cover_all_request_kinds_and_fault_injection_stages():
    assert tuple(REQUESTS) == get_args(RequestKind)
    assert set(REQUESTS) - set(FAULT_STAGES) == {"send_student", "predict_test", "follow_up"}
    assert set(FAULT_STAGES.values()) == {*get_args(FaultStage)}


@pytest.mark.parametrize(
    ("mechanism", "refused"),
    [
        ({"name": "none"}, set()),
        (
            {"name": "hard-labels"},
            {"statistic", "send", "step", "follow_up"},
        ),
        ({"name": "dp-sgd"}, {"statistic", "send", "step", "evaluate"}),
        (
            {"name": "pate"},
            {"statistic", "send", "step", "predict_test", "bias"} | {"follow_up", "evaluate"},
        ),
        (
            {"name": "gaussian"},
            {"train", "codistill", "predict_transfer", "predict_test", "bias"}
            | {"follow_up", "evaluate"},
        ),
    ],
)
@pytest.mark.usefixtures("hard_labels")
def test_default_allowed_requests_depend_on_the_privacy_mechanism(mechanism, refused):
    allowed = PrivacyPolicy(mechanism=mechanism).effective_requests
    assert set(REQUESTS) - set(allowed) == refused


def test_fault_injection_skips_embedding_and_lelp_requests_by_default():
    assert FaultsConfig().stages == ("describe", "train", "predict", "bias", "evaluate")

"""The request kinds shared by privacy policies, fault injection and ledgers."""

from __future__ import annotations

from typing import get_args

import pytest

from clients.simulation.faults import FAULT_STAGES
from fedkd.federation.faults import FaultsConfig, FaultStage
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.requests import REQUESTS, RequestKind, request_kind


def test_request_specs_cover_all_request_kinds_and_fault_injection_stages():
    assert tuple(REQUESTS) == get_args(RequestKind)
    assert set(REQUESTS) - set(FAULT_STAGES) == {"send_student"}
    assert set(FAULT_STAGES.values()) == {*get_args(FaultStage)}


def test_prediction_request_kind_depends_on_the_split():
    assert request_kind("query.predict", "transfer") == "predict_transfer"
    assert request_kind("query.predict", "test") == "predict_test"
    assert request_kind("query.secagg_masked", "test") == "predict_test"
    assert request_kind("query.topics") == "predict_transfer"


@pytest.mark.parametrize("kind", ["follow_up", "bias"])
def test_kind_of_a_non_prediction_request_does_not_depend_on_the_dataset_split(kind):
    assert request_kind(f"query.{kind}", "test") == kind


@pytest.mark.parametrize(
    ("mechanism", "refused"),
    [
        ({"name": "none"}, set()),
        (
            {"name": "hard-labels"},
            {"statistic", "send", "step", "send_consensus", "follow_up"},
        ),
        ({"name": "dp-sgd"}, {"statistic", "send", "step", "evaluate"}),
        (
            {"name": "pate"},
            {"statistic", "send", "step", "predict_test", "bias"}
            | {"send_consensus", "follow_up", "evaluate"},
        ),
        (
            {"name": "gaussian"},
            {"train", "codistill", "predict_transfer", "predict_test", "bias"}
            | {"send_consensus", "follow_up", "evaluate"},
        ),
    ],
)
@pytest.mark.usefixtures("hard_labels")
def test_default_allowed_requests_depend_on_the_privacy_mechanism(mechanism, refused):
    allowed = PrivacyPolicy(mechanism=mechanism).effective_requests
    assert set(REQUESTS) - set(allowed) == refused


def test_fault_injection_skips_embedding_and_lelp_requests_by_default():
    assert FaultsConfig().stages == ("describe", "train", "predict", "bias", "evaluate")

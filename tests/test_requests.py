"""The table of request kinds, from which policies, faults and ledgers take their words."""

from __future__ import annotations

from typing import get_args

import pytest

from fedkd.requests import REQUESTS, FaultStage, RequestKind, request_kind
from fedkd.scenario.faults import FaultsConfig
from fedkd.scenario.privacy import PrivacyPolicy


def test_every_kind_has_rules_and_every_stage_a_kind():
    assert tuple(REQUESTS) == get_args(RequestKind)
    names = {stage for rules in REQUESTS.values() for stage in rules.fault_stages}
    assert names == {*get_args(FaultStage)}


def test_one_message_asks_for_answers_and_for_measures():
    assert request_kind("query.predict", "transfer") == "predict_transfer"
    assert request_kind("query.predict", "test") == "predict_test"
    assert request_kind("query.secagg_masked", "test") == "predict_test"
    assert request_kind("query.topics") == "predict_transfer"


@pytest.mark.parametrize("kind", ["send_public_data", "follow_up", "bias"])
def test_naming_the_test_set_turns_no_other_question_into_a_measure(kind):
    assert request_kind(f"query.{kind}", "test") == kind


@pytest.mark.parametrize(
    ("mechanism", "refused"),
    [
        ({"name": "none"}, set()),
        ({"name": "argmax"}, {"send_consensus", "follow_up"}),
        ({"name": "dp-sgd"}, {"evaluate"}),
        (
            {"name": "gaussian"},
            {"predict_test", "density_ratio", "send_consensus", "follow_up", "evaluate"},
        ),
        (
            {"name": "pate"},
            {"predict_test", "bias", "density_ratio", "send_consensus", "follow_up", "evaluate"},
        ),
    ],
)
def test_a_policy_answers_what_its_mechanism_covers(mechanism, refused):
    assert set(REQUESTS) - set(PrivacyPolicy(mechanism=mechanism).effective_requests) == refused


def test_faults_hit_every_stage_but_follow_up_questions():
    assert FaultsConfig().stages == ("describe", "train", "predict", "bias", "evaluate")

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
    assert request_kind("query.answer", "transfer") == "answer"
    assert request_kind("query.answer", "test") == "measure"
    assert request_kind("query.masked", "test") == "measure"
    assert request_kind("query.topics") == "answer"


@pytest.mark.parametrize("kind", ["receive", "further", "bias"])
def test_naming_the_test_set_turns_no_other_question_into_a_measure(kind):
    assert request_kind(f"query.{kind}", "test") == kind


@pytest.mark.parametrize(
    ("mechanism", "refused"),
    [
        ({"name": "none"}, set()),
        ({"name": "argmax"}, {"agree", "further"}),
        ({"name": "dp-sgd"}, {"evaluate"}),
        ({"name": "gaussian"}, {"measure", "domain", "agree", "further", "evaluate"}),
        (
            {"name": "pate"},
            {"measure", "bias", "domain", "agree", "further", "evaluate"},
        ),
    ],
)
def test_a_policy_answers_what_its_mechanism_covers(mechanism, refused):
    assert set(REQUESTS) - set(PrivacyPolicy(mechanism=mechanism).effective_requests) == refused


def test_faults_hit_every_stage_but_follow_up_questions():
    assert FaultsConfig().stages == ("describe", "train", "answer", "bias", "evaluate")

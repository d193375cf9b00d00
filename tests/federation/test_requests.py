"""The request kinds shared by privacy policies, fault injection and ledgers."""

from typing import get_args

import pytest

from clients.simulation.faults import FAULT_STAGES
from fedkd.algorithms import Facts
from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.federation.admission import Admission
from fedkd.federation.facts import TeacherRequests
from fedkd.federation.faults import FaultsConfig, FaultStage
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.requests import REQUESTS, RequestKind
from fedkd.federation.statistic_steps import full_schedule
from fedkd.methods import parse_methods
from fedkd.methods.spec import MethodSpec
from fedkd.models.spec import ModelSpec


def test_request_specs_cover_all_request_kinds_and_fault_injection_stages():
    assert tuple(REQUESTS) == get_args(RequestKind)
    assert set(REQUESTS) <= set(FAULT_STAGES)
    assert set(FAULT_STAGES.values()) == {*get_args(FaultStage)}


@pytest.mark.parametrize(
    ("mechanism", "refused"),
    [
        ("none", ""),
        ("hard-labels", "class_sums validation subclasses_1"),
        ("dp-sgd", "class_sums validation evaluate"),
        ("pate", "class_sums validation evaluate subclasses_1 predict_test bias"),
        ("gaussian", "validation evaluate subclasses_1 predict_test bias train predict_transfer"),
    ],
)
@pytest.mark.usefixtures("hard_labels")
def test_no_entry_allows_what_the_mechanism_does_not_protect(mechanism, refused):
    (lelp,) = parse_methods([MethodSpec(name="lelp")])
    teachers = TeacherRequests(
        20, lelp.requirements.follow_ups[:1], predicts_test=True, evaluates=True
    )
    algorithm = AnchoredRounds(rounds=1)
    steps = algorithm.checked_schedule(Facts(3, 50, num_test=5, teachers=teachers))
    entries = [*steps.allow_entries, "exact_statistics", "noisy_statistics"]
    policy = PrivacyPolicy(
        allow=entries, mechanism={"name": mechanism}, statistics=[{"name": "class_sums"}]
    )
    admission = Admission(policy, ModelSpec(model="bow"), deployed=True, secure=False)
    schedule = full_schedule(steps, policy, evaluates_student=False)
    errors = {step.name: error.code for step in schedule if (error := admission.refusal(step))}
    assert errors == dict.fromkeys(refused.split(), "unprotected")


def test_fault_injection_skips_embedding_and_lelp_requests_by_default():
    assert FaultsConfig().stages == ("describe", "train", "predict", "bias", "evaluate")

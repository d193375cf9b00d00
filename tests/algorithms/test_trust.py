"""A plugin has the interface of the built-in algorithms, but inherits none of their trust."""

from dataclasses import dataclass, replace
from functools import wraps

import pytest

from fedkd.algorithms import (
    ALGORITHMS,
    Algorithm,
    Facts,
    Input,
    Step,
    Sums,
    codistillation_step,
    teacher_steps,
)
from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.algorithms.one_shot import OneShot
from fedkd.app.audit.run import audit_run
from fedkd.app.scenario.consent import BUILT_IN_ENTRIES
from fedkd.errors import DataError, ScenarioError
from fedkd.federation import teacher_functions
from fedkd.federation.admission import Admission
from fedkd.federation.facts import TeacherRequests
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.models.spec import ModelSpec
from tests.algorithms.copies import PUBLIC, scenario, write_copy
from tests.end_to_end.small import run
from tests.errors import raises

pytestmark = pytest.mark.usefixtures("small_clusters")

FACTS = Facts(3, 50, teachers=TeacherRequests(num_bias_inputs=5))


def declined(algorithm, *entries, mechanism="none", facts=FACTS):
    """Return the steps that a deployed client declines although it allows all shared entries."""
    policy = PrivacyPolicy(allow=(*BUILT_IN_ENTRIES, *entries), mechanism={"name": mechanism})
    admission = Admission(policy, ModelSpec(model="mlp"), deployed=True, secure=False)
    return {step.name for step in algorithm.checked_schedule(facts) if admission.refusal(step)}


def with_steps(steps, base=OneShot):
    class Mine(base):
        name: str = "mine"

        def schedule(self, facts):
            return steps

        def run(self, federation):
            return {}

    return Mine()


@pytest.mark.parametrize(
    ("name", "mechanism", "own_steps"),
    [
        ("one-shot", "none", set()),
        ("anchored", "none", {"validation", "anchored_teacher"}),
        ("consensus", "dp-sgd", {"codistill"}),
        ("votes", "gaussian", {"votes"}),
    ],
)
def test_copy_needs_consent_for_each_copied_function(name, mechanism, own_steps, tmp_path):
    copy = ALGORITHMS.find(write_copy(tmp_path, name)["algorithm.name"])()
    assert declined(ALGORITHMS.find(name)(), mechanism=mechanism) == set()
    assert declined(copy, mechanism=mechanism) == own_steps
    assert not declined(copy, *(f"my-{name}.{step}" for step in own_steps), mechanism=mechanism)


def test_subclass_gets_no_consent_from_its_base_or_from_its_names():
    names = {"__module__": AnchoredRounds.__module__}
    impostor = type(AnchoredRounds)("AnchoredRounds", (AnchoredRounds,), names)
    assert declined(impostor()) == {"validation", "anchored_teacher"}


def test_fd_needs_an_entry_that_covers_no_copy(tmp_path):
    copy = ALGORITHMS.find(write_copy(tmp_path, "fd")["algorithm.name"])()
    original = ALGORITHMS.find("fd")()
    assert declined(original, "class_means") == declined(copy, "fd.class_means") == {"class_means"}
    assert not declined(original, "fd.class_means")


@pytest.mark.parametrize(("mechanism", "is_private"), [("dp-sgd", True), ("pate", False)])
def test_own_function_sees_only_a_teacher_that_is_private_already(mechanism, is_private):
    disguised = wraps(teacher_functions.predict_queries)(lambda _: {})
    facts = Facts(3, 50)
    algorithm = with_steps(list(teacher_steps(facts, predict=disguised)))
    assert declined(algorithm, facts=facts) == {"predict_transfer"}
    refused = declined(algorithm, "mine.predict_transfer", mechanism=mechanism, facts=facts)
    assert (not refused) == is_private


@pytest.mark.parametrize(
    "changes",
    [
        {"consent": ("predictions",)},
        {"reveals": "nothing"},
        {"name": "other"},
        {"compute": teacher_functions.evaluate},
        {"compute": print},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_teachers_step_cannot_be_relabeled(changes):
    *steps, bias = teacher_steps(FACTS)
    with_steps([*steps, bias]).checked_schedule(FACTS)
    with raises(ScenarioError, code="invalid_schedule"):
        with_steps([*steps, replace(bias, **changes)]).checked_schedule(FACTS)


@pytest.mark.parametrize("index", [0, 1])
def test_teacher_cannot_train_in_a_round_that_has_no_budget(index):
    step = codistillation_step("again", index, print, labels=Input("labels", 0, {"x": (1,)}))
    with raises(ScenarioError, code="invalid_schedule"):
        with_steps([*teacher_steps(FACTS), step]).checked_schedule(FACTS)


def test_release_cannot_declare_its_own_protection():
    @dataclass(frozen=True)
    class TrustMe(Sums):
        protected_by = frozenset({None, "noisy-sums"})

    step = Step("total", 1, print, TrustMe({"x": (1,)}, max_norm=1), reveals="a sum")
    with raises(ScenarioError, code="invalid_schedule"):
        with_steps([step], Algorithm).checked_schedule(FACTS)


@pytest.mark.slow
def test_audit_claims_nothing_about_a_copy(tmp_path):
    folder = run(scenario(tmp_path, PUBLIC | write_copy(tmp_path, "one-shot")))
    with raises(DataError, value="my-one-shot"):
        audit_run(folder.root)


@pytest.mark.parametrize("is_masked", [False, True])
def test_fd_cannot_address_one_client_of_a_secure_sum(is_masked):
    facts = Facts(3, 0, num_clients=7, secure_aggregation=is_masked)
    for slot in ALGORITHMS.find("fd")().checked_schedule(facts).inputs.values():
        assert slot.per_client != is_masked
        assert not any(facts.num_clients in shape for shape in slot.shapes.values())

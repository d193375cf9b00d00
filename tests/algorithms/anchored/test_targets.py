"""The sum of anchored teachers' changes, and the strict bound on each."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from fedkd.aggregation.anchored_targets import anchored_targets, bound_change
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.algorithms import Facts
from fedkd.algorithms.anchored import AnchoredRounds, Participants, _Rounds
from fedkd.calibration.validation import SCALES, ValidationSums
from fedkd.methods.knot import KNOT
from fedkd.pipeline.rounds import Round, RoundStudent


def distributions(seed: int, concentration: float = 0.3) -> np.ndarray:
    return np.random.default_rng(seed).dirichlet(np.full(5, concentration), 300)


def test_target_of_one_teacher_is_halfway_between_it_and_the_student():
    student, teacher = distributions(0), distributions(1)
    np.testing.assert_allclose(
        anchored_targets(student, teacher - student), (student + teacher) / 2
    )


def test_target_keeps_a_fifth_of_a_probability_that_the_sum_would_make_negative():
    targets = anchored_targets(np.array([[0.5, 0.5]]), np.array([[2.0, -2.0]]))
    np.testing.assert_allclose(targets, [[1.5 / 1.6, 0.1 / 1.6]])


def test_targets_of_many_extreme_teachers_are_positive_distributions():
    student = distributions(0, 1.0)
    change = sum(distributions(seed, 0.01) - student for seed in range(1, 100))
    targets = anchored_targets(student, change)
    assert (targets > 0).all()
    np.testing.assert_allclose(targets.sum(axis=1), 1)


@pytest.mark.parametrize("share", [0.01, 0.1, 1.0])
def test_bounded_change_keeps_its_signs_within_the_ratio_and_the_norm(share):
    student = distributions(0)
    change = distributions(1, 0.01) - student
    bounded = bound_change(student, change, share)
    ratios = (student + bounded) / student
    assert np.abs(np.log(ratios)).max() <= np.log1p(5 * share) + 1e-9
    assert np.abs(bounded).sum(axis=1).max() == pytest.approx(share / 2)
    assert (bounded * change >= 0).all()
    np.testing.assert_allclose(bounded.sum(axis=1), 0, atol=1e-12)


def test_bound_leaves_a_small_change_alone():
    student = distributions(0, 50.0)
    change = 0.01 * (distributions(1) - student)
    np.testing.assert_allclose(bound_change(student, change, 0.1), change, atol=1e-12)


def test_bounded_client_cannot_move_mass_to_a_class_that_the_student_rules_out():
    student = np.array([[1.0, 0.0]])
    np.testing.assert_array_equal(bound_change(student, np.array([[-1.0, 1.0]]), 0.5), 0)


@pytest.mark.parametrize("bounded", [False, True])
def test_client_cannot_escape_the_bound_by_answering_only_once(bounded):
    student = distributions(0, 1.0)
    probs = np.stack([student, np.eye(5)[np.zeros(300, int)]], axis=1)
    view = ArrayEnsemble(300, 5, np.array([9.0, 1.0]), probs=probs)
    start = RoundStudent(Path(), np.log(student))
    first = SimpleNamespace(starts={"independent": view}, method=KNOT(), space=None)
    members = {"0": SimpleNamespace(num_samples=9), "1": SimpleNamespace(num_samples=1)}
    federation = SimpleNamespace(facts=Facts(5, 300), members=members)
    history = [Round(start, None, "independent")]
    settings = AnchoredRounds(bounded=bounded, rounds=3)
    rounds = _Rounds(settings, federation, first, Participants({"0": 9}, ["1"]), history)
    (pull,) = rounds._pulls(["1"], range(300))
    for change in (pull.probs, rounds._with_unheard_clients(student) - student):
        assert (np.abs(change).sum(axis=1).max() <= 0.05 + 1e-9) == bounded
    if not bounded:
        np.testing.assert_allclose(change, 0.1 * (probs[:, 1] - student), atol=1e-5)


def validation(client: str, loss: float, gain: float = 0, count: float = 100) -> SimpleNamespace:
    """A reply with student 0's mean loss, which the current student lowers by ``gain``."""
    losses = count * (loss - gain * np.outer(SCALES, np.ones_like(SCALES)))
    sums = ValidationSums(np.array([count]), losses, np.ones(5), np.ones((2, 5)))
    return SimpleNamespace(clients=(client,), arrays=asdict(sums))


@pytest.mark.parametrize("bounded", [False, True])
@pytest.mark.parametrize(
    ("gain", "before", "after", "count"),
    [(0.05, 0.5, 2, 100), (-0.1, 2, 0.5, 100), (0.05, 0.5, 0, 0)],
)
def test_liar_cannot_overrule_a_unanimous_validation(bounded, gain, before, after, count):
    honest = {"a": 0.7, "b": 0.8, "c": 1.2, "d": 1.3}
    sizes = dict.fromkeys([*honest, "liar"], 1000)
    view = ArrayEnsemble(300, 5, np.ones(1), probs=distributions(0)[:, None])
    federation = Mock(members={name: Mock(num_samples=size) for name, size in sizes.items()})
    start = Mock(starts={"generator": view}, method=KNOT(objective="barycenter"))
    first = [validation(name, loss) for name, loss in honest.items()]
    second = [validation(name, loss, gain) for name, loss in honest.items()]
    federation.sum.side_effect = [
        Mock(parts=[*first, validation("liar", before)]),
        Mock(parts=[*second, validation("liar", after, count=count)]),
    ]
    rounds = _Rounds(AnchoredRounds(bounded=bounded), federation, start, Participants(sizes))
    rounds.begin()
    assert rounds.judge(Mock(), "anchored", asked=sizes) == (gain > 0)


@pytest.mark.parametrize(
    ("gain", "rarest_class", "smallest_client", "num_held_out", "asked", "goes_on"),
    [
        (0.0005, 1.0, 1000, 10_000, "ab", False),
        (0.005, 1.0, 1000, 10_000, "ab", True),
        (0.0005, 0.01, 1000, 10_000, "ab", True),
        (0.0005, 1.0, 5, 10_000, "ab", True),
        (0.0005, 1.0, 1000, 10_000, "a", True),
        # However small, a gain says nothing about a group that is hardly held out.
        (1e-6, 1.0, 1000, 1000, "ab", False),
        (1e-6, 0.01, 1000, 1000, "ab", True),
        (1e-6, 1.0, 5, 1000, "ab", True),
        (1e-6, 1.0, 1000, 100, "ab", True),
    ],
)
def test_small_gain_ends_the_rounds_unless_it_could_matter_to_a_few(
    gain, rarest_class, smallest_client, *, num_held_out, asked, goes_on
):
    sizes = {"a": 1000, "b": smallest_client}
    view = ArrayEnsemble(300, 5, np.ones(1), probs=distributions(0)[:, None])
    federation = Mock(members={name: Mock(num_samples=size) for name, size in sizes.items()})
    start = Mock(starts={"generator": view}, method=KNOT())
    replies = [validation("a", loss, count=num_held_out) for loss in (1.0, 1.0 - gain)]
    for reply in replies:
        reply.arrays["observed"] = 200 * np.array([rarest_class, 1, 1, 1, 1])
    federation.sum.side_effect = [Mock(parts=[reply]) for reply in replies]
    rounds = _Rounds(AnchoredRounds(), federation, start, Participants(sizes))
    rounds.begin()
    assert rounds.judge(Mock(), "anchored", asked=list(asked)) == goes_on
    assert rounds.best == 1

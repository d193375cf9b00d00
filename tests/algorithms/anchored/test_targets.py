"""The sum of anchored teachers' changes, the strict bound on each, and when the rounds stop."""

import numpy as np
import pytest

from fedkd.aggregation.anchored_targets import GainLimit, anchored_targets, bound_change
from fedkd.algorithms import Facts
from fedkd.algorithms.anchored import TEACHING, VALIDATION, AnchoredRounds
from fedkd.methods.anchored_rule import AggregationRule
from fedkd.methods.knot import KNOT
from tests.algorithms.anchored.scripted_clients import distributions, scripted, validation
from tests.memory_federation import MemoryFederation


def test_target_of_one_teacher_is_halfway_between_it_and_the_student():
    student, teacher = distributions(0), distributions(1)
    np.testing.assert_allclose(
        anchored_targets(student, teacher - student, 0.5), (student + teacher) / 2
    )


def test_target_keeps_a_fifth_of_a_probability_that_the_sum_would_make_negative():
    targets = anchored_targets(np.array([[0.5, 0.5]]), np.array([[2.0, -2.0]]), 0.5)
    np.testing.assert_allclose(targets, [[1.5 / 1.6, 0.1 / 1.6]])


def test_targets_of_many_extreme_teachers_are_positive_distributions():
    student = distributions(0, 1.0)
    change = sum(distributions(seed, 0.01) - student for seed in range(1, 100))
    targets = anchored_targets(student, change, 0.5)
    assert (targets > 0).all()
    np.testing.assert_allclose(targets.sum(axis=1), 1)


@pytest.mark.parametrize(
    ("other", "is_trusted", "expected"),
    [
        (0.0, False, 0.045),  # alone: 1.5 × its share of 0.1 × the probability of 0.3
        (0.05, False, 0.145),  # It may match the other party,
        (0.39, False, 0.79),  # and is not limited if that adds nearly as much.
        (-0.01, False, 0.035),  # It cannot first cancel an objection,
        (-0.05, False, 0.0),
        (0.65, True, 1.05),  # and the server's own gain is never the one that is limited.
    ],
)
def test_gain_of_one_client_is_limited_unless_others_corroborate_it(other, is_trusted, expected):
    direction = np.array([[1.0, -1.0]])
    limit = GainLimit(np.array([[0.3, 0.7]]))
    limit.add(0.4 * direction, share=0.1)
    limit.add(other * direction, share=0.2, is_trusted=is_trusted)
    np.testing.assert_allclose(limit.apply((0.4 + other) * direction), expected * direction)


def test_rare_class_has_a_larger_allowance():
    rare = np.exp(-4)
    change = np.array([[0.4, -0.4]])
    limit = GainLimit(np.array([[rare, 1 - rare]]))
    limit.add(change, share=0.1)
    np.testing.assert_allclose(limit.apply(change), 4 * 0.1 * rare * np.array([[1, -1]]))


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


def run_rounds(algorithm, clients, folder, **students) -> MemoryFederation:
    federation = MemoryFederation(algorithm, clients, Facts(5, 300), folder, **students)
    federation.run()
    return federation


@pytest.mark.parametrize("bounded", [False, True])
@pytest.mark.parametrize("validates", [False, True])
def test_client_cannot_escape_the_bound_by_answering_only_once(
    tmp_path, monkeypatch, bounded, validates
):
    """Its one reply counts in every round if the client validates, and else after the rounds."""
    seen = []
    combine = AggregationRule.combine

    def spy(rule, anchor, changes):
        changes = list(changes)
        seen.extend((anchor, change.probs) for change in changes if change.client == "once")
        return combine(rule, anchor, changes)

    monkeypatch.setattr(AggregationRule, "combine", spy)
    extreme = np.eye(5)[np.zeros(300, int)]
    declines = [TEACHING] if validates else [TEACHING, VALIDATION]
    replies = validation(1.0), validation(1.0, gain=0.1)
    clients = {
        "honest": scripted(900, *replies, probs=distributions(0, 1.0)),
        "once": scripted(100, *replies, probs=extreme, declines=declines),
    }
    federation = run_rounds(AnchoredRounds(bounded=bounded, rounds=3), clients, tmp_path)
    assert len(seen) == (2 if validates else 1)
    for _, change in seen:
        assert (np.abs(change).sum(axis=1).max() <= 0.05 + 1e-9) == bounded
    if not validates:
        ((student, change),) = seen
        final = federation.students.result.soft_labels
        np.testing.assert_allclose(final, student + change, atol=1e-6)
        if not bounded:
            np.testing.assert_allclose(final - student, 0.1 * (extreme - student), atol=1e-5)


@pytest.mark.parametrize("bounded", [False, True])
@pytest.mark.parametrize(
    ("gain", "before", "after", "count"),
    [(0.05, 0.5, 2, 100), (-0.1, 2, 0.5, 100), (0.05, 0.5, 0, 0)],
)
def test_liar_cannot_overrule_a_unanimous_validation(
    bounded, gain, before, after, count, *, tmp_path
):
    honest = {"a": 0.7, "b": 0.8, "c": 1.2, "d": 1.3}
    clients = {
        name: scripted(1000, validation(loss), validation(loss, gain))
        for name, loss in honest.items()
    }
    clients["liar"] = scripted(1000, validation(before), validation(after, count=count))
    students = {"classifier": distributions(0), "method": KNOT(objective="barycenter")}
    federation = run_rounds(AnchoredRounds(bounded=bounded), clients, tmp_path, **students)
    assert federation.totals[VALIDATION, 2]
    assert (federation.students.result.best > 0) == (gain > 0)


@pytest.mark.parametrize(
    ("gain", "rarest_class", "smallest_client", "num_held_out", "num_asked", "goes_on"),
    [
        (0.0005, 1.0, 1000, 10_000, 2, False),
        (0.005, 1.0, 1000, 10_000, 2, True),
        (0.0005, 0.01, 1000, 10_000, 2, True),
        (0.0005, 1.0, 5, 10_000, 2, True),
        (0.0005, 1.0, 1000, 10_000, 1, True),
        # However small, a gain says nothing about a group that is hardly held out.
        (1e-6, 1.0, 1000, 1000, 2, False),
        (1e-6, 0.01, 1000, 1000, 2, True),
        (1e-6, 1.0, 5, 1000, 2, True),
        (1e-6, 1.0, 1000, 100, 2, True),
    ],
)
def test_small_gain_ends_the_rounds_unless_it_could_matter_to_a_few(
    gain, rarest_class, smallest_client, *, num_held_out, num_asked, goes_on, tmp_path
):
    replies = [validation(loss, count=num_held_out) for loss in (1.0, 1.0 - gain)]
    for reply in replies:
        reply["observed"] = 200 * np.array([rarest_class, 1, 1, 1, 1])
    others = replies if num_asked == 1 else (None, None)  # Either may be sampled to validate.
    clients = {"a": scripted(1000, *replies), "b": scripted(smallest_client, *others)}
    algorithm = AnchoredRounds(clients_per_round=num_asked)
    federation = run_rounds(algorithm, clients, tmp_path, classifier=distributions(0))
    assert ((TEACHING, 2) in federation.totals) == goes_on
    assert federation.students.result.best == (gain * num_held_out > 1)

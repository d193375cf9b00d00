"""Which rounds follow a sequence of validation losses, with which steps, and which is kept."""

import numpy as np
import pytest

from fedkd.algorithms import Facts, softmax
from fedkd.algorithms.anchored import TEACHING, VALIDATION, AnchoredRounds
from tests.algorithms.anchored.scripted_clients import distributions, validation
from tests.memory_federation import MemoryClient, MemoryFederation

PUSH = np.array([0.02, -0.02, 0, 0, 0])  # what the only teacher adds to the student's probabilities


def run(losses, folder, count=100, push=PUSH, **settings):
    """Return the result of five rounds whose students have these held-out losses."""
    replies = {
        VALIDATION: lambda index, **_: validation(losses[index - 1], count=count),
        TEACHING: lambda _, student: {"probs": softmax(student.logits, 2) + push},
    }
    clients = {"a": MemoryClient(10 * max(count, 1), replies=replies)}
    classifier = distributions(0, concentration=1e4)
    algorithm = AnchoredRounds(**settings)
    federation = MemoryFederation(algorithm, clients, Facts(5, 300), folder, classifier=classifier)
    federation.run()
    return federation.students.result


@pytest.mark.parametrize(
    ("losses", "count", "num_rounds", "best"),
    [
        ([1.0, 0.8, 0.9, 0.7, 0.75, 0.6, 0.5], 100, 5, 5),  # Single setbacks, within five rounds.
        ([1.0, 0.8, 0.9, 0.95, 0.1], 100, 3, 1),
        ([1.0, 1.5, 1.2, 0.9, 0.95, 0.96], 100, 5, 3),  # It recovers from an overshoot.
        ([1.0, 0.8, 0.7999, 0.1], 10_000, 2, 2),  # Enough samples show that nothing changed.
        ([1.0, 0.8, 0.8001, 0.1], 10_000, 2, 1),
        ([1.0, 0.8, 0.8001, 0.7, 0.8, 0.9], 100, 5, 3),  # These few do not.
        ([1.0, 0.995, 1.1, 1.2], 100, 3, 0),  # Half a nat in total is no evidence.
        ([1.0, 0.98, 1.1, 1.2], 100, 3, 1),
        (
            [1.0, 1.01, 1.02, 1.03, 1.04, 1.05, 1.05],
            12,
            5,
            5,
        ),  # A dozen may dislike any round,
        ([1.0, 1.01, 1.02, 1.03, 1.04, 1.05], 50, 2, 0),
        ([1.0, 1.2, 1.4, 0.1], 12, 2, 0),  # but clear evidence counts.
    ],
)
def test_rounds_go_on_until_little_is_left_to_gain(losses, count, num_rounds, best, tmp_path):
    result = run(losses, tmp_path, count)
    assert (len(result.history) - 1, result.best) == (num_rounds, best)


@pytest.mark.parametrize(
    ("losses", "bounded", "steps"),
    [
        ([1.0, 0.9, 0.8, 0.7], False, [1, 1.5, 1.75]),
        ([1.0, 1.1, 0.9, 0.8], False, [1, 0.5, 0.75]),
        ([1.0, 0.9, 1.0, 0.8], False, [1, 1.5, 0.5]),
        ([1.0, 0.9, 1.0, 0.8], True, [1, 1, 1]),  # No reported loss may change a bounded step.
    ],
)
def test_gain_adds_momentum_and_setback_shortens_the_steps(losses, bounded, steps, tmp_path):
    history = run(losses, tmp_path, rounds=3, bounded=bounded).history
    probs = [softmax(entry.student.logits, 2)[:, 0].mean() for entry in history]
    np.testing.assert_allclose(np.diff(probs) / (0.5 * PUSH[0]), steps, atol=0.1)


def test_change_of_few_queries_gets_no_momentum(tmp_path):
    is_triggered = np.arange(300) < 6
    history = run(
        [1.0, 0.9, 0.8, 0.7], tmp_path, push=np.outer(is_triggered, PUSH), rounds=3
    ).history
    probs = [softmax(entry.student.logits[is_triggered], 2)[:, 0].mean() for entry in history]
    np.testing.assert_allclose(np.diff(probs) / (0.5 * PUSH[0]), 1, atol=0.1)


def test_rounds_without_held_out_samples_have_no_loss(tmp_path):
    result = run([0.0] * 7, tmp_path, count=0)
    assert {entry.loss for entry in result.history} == {None}

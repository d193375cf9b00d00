"""Default anchored rounds equal their NumPy reference on random federations."""

from dataclasses import asdict

import numpy as np
import pytest
from scipy.special import log_softmax, softmax

from fedkd.algorithms import Facts
from fedkd.algorithms.anchored import TEACHING, VALIDATION, AnchoredRounds
from fedkd.calibration.validation import ValidationSums, held_out_losses
from tests.algorithms.anchored.reference_rounds import anchored_rounds
from tests.algorithms.anchored.scripted_clients import MaskedFederation
from tests.memory_federation import MemoryClient, MemoryFederation, as_sent

NUM_QUERIES = 40


@pytest.mark.parametrize("seed", range(24))
def test_rounds_equal_the_reference(seed, tmp_path):
    rng = np.random.default_rng(seed)
    is_masked = seed % 6 == 0
    num_classes = rng.choice([3, 6])  # on both sides of the increase limit's least allowance
    truth = rng.normal(size=(NUM_QUERIES, num_classes))
    first = log_softmax(truth + rng.choice([0.2, 1]) * rng.normal(size=truth.shape), axis=1)
    sizes = rng.choice([20, 100, 600]) * rng.integers(1, 5, rng.integers(2, 6))
    held_out = [rng.integers(NUM_QUERIES, size=size // 10) for size in sizes]
    labels = [(truth[rows] + rng.gumbel(size=truth[rows].shape)).argmax(1) for rows in held_out]
    noise = rng.choice([0.1, 0.3, 2], (6, len(sizes), 1, 1))
    goals = softmax(truth / 2 + noise * rng.normal(size=(6, len(sizes), *truth.shape)), axis=-1)
    # The slowest teachers stay below the smallest clipping norm.
    rates = np.minimum(1, rng.choice([0.15, 1, 3]) * sizes / sizes.sum())

    def teach(index, anchor):
        return anchor + rates[:, None, None] * (goals[index] - anchor)

    def client(number):
        def predict(index, student):
            anchor = softmax(student.logits / 2, axis=1)
            return {"probs": as_sent(anchor) + teach(index, anchor)[number] - anchor}

        def validate(_, student, first):
            rows = held_out[number]
            losses = held_out_losses(student.logits[rows], first.logits[rows], labels[number])
            counts = np.full(num_classes, sizes[number] / num_classes)
            sums = ValidationSums(np.array([len(rows)]), losses, counts, np.stack([counts] * 2))
            return asdict(sums)

        return MemoryClient(int(sizes[number]), replies={TEACHING: predict, VALIDATION: validate})

    clients = {str(number): client(number) for number in range(len(sizes))}
    federation = (MaskedFederation if is_masked else MemoryFederation)(
        AnchoredRounds(),
        clients,
        Facts(num_classes, NUM_QUERIES),
        tmp_path,
        classifier=np.exp(first),
    )
    federation.run()
    result = federation.students.result

    students, losses, best = anchored_rounds(
        first,
        teach,
        sizes,
        np.ones(num_classes),
        rows=np.concatenate(held_out),
        labels=np.concatenate(labels),
        is_masked=is_masked,
    )
    assert (len(result.history), result.best) == (len(students), best)
    np.testing.assert_allclose([entry.loss for entry in result.history], losses, atol=1e-4)
    actual = [np.exp(entry.student.logits) for entry in result.history]
    np.testing.assert_allclose(actual, np.exp(students), atol=1e-3)

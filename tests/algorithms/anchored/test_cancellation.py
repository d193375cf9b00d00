"""Rounds without validation slow down as the teachers' changes cancel."""

import numpy as np
import pytest
from scipy.linalg import hadamard

from fedkd.aggregation.cancellation import Cancellation
from fedkd.algorithms import Facts, softmax
from fedkd.algorithms.anchored import TEACHING, AnchoredRounds
from fedkd.results.round_teachers import read_teachers
from fedkd.results.seed_result import read_result
from tests.algorithms.anchored.skewed_federation import DATA, FAST, SECURE, skewed
from tests.end_to_end.small import run
from tests.memory_federation import MemoryClient, MemoryFederation, as_sent

UNIFORM = np.full((20, 2), 0.5)
# Two orthogonal changes that no intercept can make, and one that an intercept makes.
HALVES = 0.04 * np.outer(np.repeat([1, -1], 10), [1, -1])
ALTERNATING = 0.04 * np.outer(np.tile([1, -1], 10), [1, -1])
SHIFT = 0.04 * np.outer(np.ones(20), [1, -1])


def moved(folder, changes, **settings):
    """Return what the rounds add to the student's probabilities, if clients make these changes."""

    def client(change):
        def teach(index, student):
            return {"probs": as_sent(softmax(student.logits, 2)) + change}

        return MemoryClient(100, probs=UNIFORM, replies={TEACHING: teach})

    clients = {f"site-{index}": client(change) for index, change in enumerate(changes)}
    algorithm = AnchoredRounds(**{"rounds": 2} | settings)
    federation = MemoryFederation(algorithm, clients, Facts(2, 20, skips_validation=True), folder)
    federation.run()
    return softmax(federation.students.result.history[-1].student.logits, 2) - UNIFORM


@pytest.mark.parametrize(
    ("changes", "kept"),
    [
        ([HALVES, HALVES], 2 * HALVES),
        ([HALVES, ALTERNATING], HALVES + ALTERNATING),
        # 0.5² / (1 + 0.5²) = 0.2 is left, so only the intercepts move.
        ([HALVES + SHIFT, -HALVES / 2 + SHIFT], 2 * SHIFT),
        # (0.5² + 1) / (1 + 0.5² + 1) = 5 / 9, which is 2 / 9 of the way from 0.5 to 0.75.
        ([HALVES, ALTERNATING - HALVES / 2], 2 / 9 * (HALVES / 2 + ALTERNATING)),
        # Opposite class frequencies are no sign of noise.
        ([HALVES + 5 * SHIFT, ALTERNATING - 5 * SHIFT], HALVES + ALTERNATING),
    ],
    ids=["agreeing", "unrelated", "canceling", "partly", "skewed"],
)
def test_round_keeps_the_detail_on_which_clients_do_not_cancel(tmp_path, changes, kept):
    np.testing.assert_allclose(moved(tmp_path, changes), kept / 2, atol=1e-4)


def test_factors_of_successive_rounds_multiply_until_the_changes_agree_again(tmp_path):
    def client(*changes):
        def teach(index, student):
            return {"probs": as_sent(softmax(student.logits, 2)) + changes[index - 1]}

        return MemoryClient(100, probs=UNIFORM[:16], replies={TEACHING: teach})

    # Each round has two new directions, which are orthogonal to all that the student has learned.
    a, b, c, d, e = (0.004 * np.outer(row, [1, -1]) for row in hadamard(16)[1:6])
    clients = {"x": client(a, c, e), "y": client(b - a / 2, d - c / 2, e)}
    facts = Facts(2, 16, skips_validation=True)
    federation = MemoryFederation(AnchoredRounds(rounds=4), clients, facts, tmp_path)
    federation.run()
    factors = [update.detail_factor for update in federation.students.result.updates.values()]
    assert factors == pytest.approx([2 / 9, 2 / 9 * 2 / 3, 1], abs=0.01)


def test_no_client_can_stop_bounded_rounds(tmp_path):
    change = moved(tmp_path, [HALVES, -HALVES / 2], bounded=True)
    np.testing.assert_allclose(change, HALVES / 4, atol=1e-4)


def test_temperature_and_intercepts_are_no_detail():
    rng = np.random.default_rng(0)
    logits = rng.normal(size=(50, 4))
    anchor = softmax(logits)
    change = softmax(1.001 * logits + 0.001 * rng.normal(size=4)) - anchor
    assert np.abs(Cancellation(anchor).detail(change)).max() < 0.01 * np.abs(change).max()


@pytest.mark.slow
def test_secure_sum_measures_what_the_single_replies_would(tmp_path, monkeypatch):
    measured = []
    factor = Cancellation.factor.fget

    def record(self):
        measured.append(self.agreement)
        return factor(self)

    monkeypatch.setattr(Cancellation, "factor", property(record))
    monkeypatch.setattr("fedkd.methods.anchored_update.MIN_CLIENTS_TO_CLIP", 99)  # as under masks
    monkeypatch.setattr("fedkd.aggregation.cancellation.MAX_AGREEMENT", 9.0)
    data = DATA | {"transfer": {"from": "train", "max_samples": 250, "num_augmented": 100}}
    settings = {"data": data, "algorithm": {"rounds": 2}, "teacher": FAST, "student": FAST}
    settings["aggregation"] = {"instance_weights": "none", "prior_correction": "none"}
    only = {"allow": ["predictions", "unvalidated_rounds"]}
    for name, privacy in {"plain": only, "masked": only | SECURE}.items():
        folder = run(skewed(tmp_path / name, privacy=privacy, **settings))
    plain, masked = measured
    assert masked == pytest.approx(plain, rel=0.02) and abs(plain - 1) > 0.05
    assert {entry["kind"] for entry in folder.records("ledger") if entry["set"]} == {"masked"}
    stored = read_teachers(read_result(folder), "cross-entropy", 2).anchored
    assert stored.detail_factor == pytest.approx((masked - 0.5) / 8.5)

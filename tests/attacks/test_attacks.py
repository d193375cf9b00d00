"""Tests of the privacy attacks on synthetic data with and without leakage."""

import numpy as np
import pytest

from fedkd._utils.seeds import derive_seed
from fedkd.app.audit.challenge import sample_challenge_set
from fedkd.app.audit.membership import (
    AttackInputs,
    EpsilonBounds,
    compare_epsilons,
    run_membership_attacks,
)
from fedkd.attacks.embeddings import compare_embeddings
from fedkd.attacks.label_distribution import (
    infer_label_distributions,
    median_distribution,
    total_variation,
)
from fedkd.attacks.membership import confidence_scores, lira_scores
from fedkd.attacks.scoring import auc, epsilon_lower_bound
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.federation.privacy.keystream import NoiseKey

STREAM = NoiseKey(0, "a").stream("answer", "test")


def simplex(seed: int, *shape: int, concentration: float = 1.0):
    return np.random.default_rng(seed).dirichlet(np.full(shape[-1], concentration), shape[:-1])


def test_label_inference_recovers_distribution_from_mean_prediction():
    counts = {"a": np.array([60.0, 30, 10]), "b": np.array([10.0, 30, 60])}
    predictions = {name: np.tile(c / c.sum(), (50, 1)) for name, c in counts.items()}
    actual = infer_label_distributions(predictions, counts)
    assert actual["a"]["tv"] == pytest.approx(0, abs=1e-12)
    assert actual["a"]["kl"] == pytest.approx(0, abs=1e-5)
    assert actual["a"]["uniform_tv"] == pytest.approx(0.6 - 1 / 3)
    assert actual["a"]["constant_tv"] == pytest.approx(0.25)
    blind = infer_label_distributions({name: np.full((50, 3), 1 / 3) for name in counts}, counts)
    assert blind["a"]["tv"] == pytest.approx(blind["a"]["uniform_tv"])


def test_median_distribution_minimizes_total_variation():
    """With one-class clients split 2:1, the median scores 0.333 and the mean would score 0.444."""
    counts = {"a": np.array([5.0, 0]), "b": np.array([5.0, 0]), "c": np.array([0.0, 5])}
    uniform = {name: np.full((4, 2), 0.5) for name in counts}
    actual = infer_label_distributions(uniform, counts)
    assert np.mean([f["constant_tv"] for f in actual.values()]) == pytest.approx(1 / 3)
    for seed, clients in enumerate((1, 2, 5, 8)):
        truth = simplex(seed, clients, 4, concentration=0.3)
        guess = median_distribution(truth)
        minimum = sum(total_variation(t, guess) for t in truth)
        assert guess.sum() == pytest.approx(1)
        candidates = np.concatenate([simplex(seed, 300, 4), truth, np.eye(4)])
        near = 0.99 * guess + 0.01 * candidates
        for other in (*candidates, *near):
            assert minimum <= sum(total_variation(t, other) for t in truth) + 1e-9


def test_lira_detects_memorization_better_than_confidence_attack():
    """Reference models correct for sample difficulty, which misleads the confidence attack."""
    n, generator = 600, np.random.default_rng(1)
    label = generator.integers(0, 5, 2 * n)
    ease = generator.normal(0, 3, 2 * n)

    def predict(bonus):
        logits = generator.normal(0, 0.3, (2 * n, 5))
        logits[np.arange(2 * n), label] += ease + bonus
        exponentials = np.exp(logits)
        return exponentials / exponentials.sum(axis=1, keepdims=True)

    member = np.arange(2 * n) < n
    target = predict(1.5 * member)
    references = np.stack([predict(0.0) for _ in range(3)])
    plain = confidence_scores(target, label)
    lira = lira_scores(target, references, label)
    assert 0.55 < auc(plain[:n], plain[n:]) < auc(lira[:n], lira[n:])
    assert auc(lira[:n], lira[n:]) > 0.95
    no_leakage = lira_scores(predict(0.0), np.stack([predict(0.0) for _ in range(9)]), label)
    assert abs(auc(no_leakage[:n], no_leakage[n:]) - 0.5) < 0.06
    samples = AttackInputs(n, label, target, references, references[:0])
    by_client, pooled = run_membership_attacks({"a": samples, "b": samples}, delta=1e-5, seed=0)
    assert list(by_client["a"]) == ["confidence", "cooperative-lira"]
    assert pooled["cooperative-lira"].num_members == 2 * n


def test_confidence_scores_are_finite_for_saturated_float16():
    saturated = np.array([[1.0, 0.0, 0.0], [0.0, 1.0, 0.0]]).astype(np.float16)
    assert np.isfinite(confidence_scores(saturated, np.array([0, 0]))).all()


def test_embedding_attack_detects_private_samples():
    generator = np.random.default_rng(3)
    private, control = generator.normal(size=(2, 300, 8))
    planted = compare_embeddings(private[:100] + 1e-3, private, control, 0)
    assert planted["nearest_is_private"] == 1 and planted["low"] > 0.9
    fresh = compare_embeddings(generator.normal(size=(400, 8)), private, control, 0)
    assert fresh["low"] < 0.5 < fresh["high"]
    assert compare_embeddings(private, private, control[:0], 0)["n"] == 0


def test_embedding_attack_interval_keeps_coverage_with_few_private_samples():
    """The comparisons are correlated: a binomial interval would miss 0.5 a third of the time."""
    missed = 0
    for seed in range(60):
        generator = np.random.default_rng(seed)
        private, control = generator.normal(size=(2, 30, 2))
        actual = compare_embeddings(generator.normal(size=(500, 2)), private, control, 0)
        missed += not actual["low"] <= 0.5 <= actual["high"]
    assert missed <= 8
    identical = compare_embeddings(np.zeros((500, 2)), private, control, 0)
    assert identical["low"] < 0.05 and identical["high"] > 0.95


def test_membership_inference_challenge_set_is_class_matched_and_disjoint():
    private = Samples.of(Texts(f"row {i}" for i in range(60)), [i % 3 for i in range(60)])
    texts = Texts(["ROW  1", "row 2", *(f"new {i}" for i in range(20))])
    held_out = Samples.of(texts, [1, 2, *([0] * 4), *([1] * 16)])
    kwargs = {"unseen": np.array([3, 4]), "seed": 0, "client": "p"}
    samples = sample_challenge_set(private, held_out, Texts(["new 19"]), max_samples=100, **kwargs)
    half = len(samples.members)
    assert half == len(samples.nonmembers) == 4 + 15
    assert (np.sort(samples.label[:half]) == np.sort(samples.label[half:])).all()
    assert not {0, 1} & set(samples.nonmembers)
    assert not {1, 2, 3, 4} & set(samples.members)
    few = sample_challenge_set(private, held_out, Texts(), max_samples=5, **kwargs)
    assert len(few.members) == 5
    again = sample_challenge_set(private, held_out, Texts(), max_samples=5, **kwargs)
    assert (few.members == again.members).all()
    assert not len(
        sample_challenge_set(private, Samples.of(Texts()), Texts(), max_samples=5, **kwargs).members
    )


def test_epsilon_lower_bound_uses_bonferroni_correction_and_claimed_delta():
    generator, n, inputs = np.random.default_rng(0), 300, {}
    for client in "abc":
        predictions = np.where(np.arange(2 * n) < n, 0.8, 0.2) > generator.random(2 * n)
        target = np.where(predictions[:, None], [0.9, 0.1], [0.1, 0.9])
        none = np.empty((0, 2 * n, 2))
        inputs[client] = AttackInputs(n, np.zeros(2 * n, np.int64), target, none, none)
    claimed = {"a": 1e-2}
    results, _ = run_membership_attacks(inputs, delta=1e-5, seed=0, claimed=claimed, num_seeds=2)
    assert [results[client]["confidence"].delta for client in "abc"] == [1e-2, 1e-5, 1e-5]
    for client, bounds in compare_epsilons(results, {}).items():
        scores = confidence_scores(inputs[client].target_probs, inputs[client].label)
        delta, seed = claimed.get(client, 1e-5), derive_seed(0, client, 0, "confidence")
        expected = epsilon_lower_bound(
            scores[:n], scores[n:], delta=delta, seed=seed, confidence=1 - 0.05 / 6
        )
        assert bounds.lower == expected < results[client]["confidence"].epsilon_lower


def test_epsilon_is_violated_only_if_lower_bound_exceeds_claim():
    assert EpsilonBounds(lower=2.0, upper=1.0).is_violated
    assert not EpsilonBounds(lower=1.0, upper=1.0).is_violated
    assert not EpsilonBounds(lower=2.0, upper=None).is_violated

"""The attacks find what was planted, and nothing where nothing is."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd._utils.seeds import derive_seed
from fedkd.audit.attacks.embeddings import compare_embeddings, nearest_neighbors
from fedkd.audit.attacks.identification import reidentify_clients
from fedkd.audit.attacks.label_distribution import (
    infer_label_distributions,
    median_distribution,
    total_variation,
)
from fedkd.audit.attacks.membership import confidence_scores, lira_scores
from fedkd.audit.attacks.scoring import auc, epsilon_lower_bound
from fedkd.audit.challenge import sample_challenge_set
from fedkd.audit.claimed_epsilon import (
    EpsilonBounds,
    compare_epsilons,
    used_mechanisms,
)
from fedkd.audit.membership import AttackInputs, run_membership_attacks
from fedkd.privacy.keystream import NoiseKey
from fedkd.privacy.mechanisms.heuristics import Temperature
from fedkd.privacy.mechanisms.randomized_response import RandomizedResponse

STREAM = NoiseKey(0, "a").stream("answer", "test")


def simplex(seed: int, *shape: int, sharp: float = 1.0):
    return np.random.default_rng(seed).dirichlet(np.full(shape[-1], sharp), shape[:-1])


def test_label_inference_reads_off_the_mean():
    counts = {"a": np.array([60.0, 30, 10]), "b": np.array([10.0, 30, 60])}
    told = {name: np.tile(c / c.sum(), (50, 1)) for name, c in counts.items()}
    found = infer_label_distributions(told, counts, {})
    assert found["a"]["tv"] == pytest.approx(0, abs=1e-12)
    assert found["a"]["kl"] == pytest.approx(0, abs=1e-5)
    assert found["a"]["tv_inverted"] == found["a"]["tv"]
    assert found["a"]["uniform_tv"] == pytest.approx(0.6 - 1 / 3)
    assert found["a"]["constant_tv"] == pytest.approx(0.25)
    blind = infer_label_distributions(
        {name: np.full((50, 3), 1 / 3) for name in counts}, counts, {}
    )
    assert blind["a"]["tv"] == pytest.approx(blind["a"]["uniform_tv"])


def test_the_best_single_guess_is_the_best():
    """Two clients of one label and one of the other: .333 by the median, .444 by the mean."""
    counts = {"a": np.array([5.0, 0]), "b": np.array([5.0, 0]), "c": np.array([0.0, 5])}
    silent = {name: np.full((4, 2), 0.5) for name in counts}
    found = infer_label_distributions(silent, counts, {})
    assert np.mean([f["constant_tv"] for f in found.values()]) == pytest.approx(1 / 3)
    for seed, clients in enumerate((1, 2, 5, 8)):
        truth = simplex(seed, clients, 4, sharp=0.3)
        guess = median_distribution(truth)
        least = sum(total_variation(t, guess) for t in truth)
        assert guess.sum() == pytest.approx(1)
        ends = np.concatenate([simplex(seed, 300, 4), truth, np.eye(4)])
        near = 0.99 * guess + 0.01 * ends
        for other in (*ends, *near):
            assert least <= sum(total_variation(t, other) for t in truth) + 1e-9


def test_temperature_is_undone():
    probs = np.random.default_rng(0).dirichlet([4, 2, 1, 0.5], 400)
    mechanism = Temperature(temperature=3)
    soft = {"a": mechanism.apply(probs, STREAM)}
    counts = {"a": probs.mean(axis=0) * 1000}
    known = infer_label_distributions(soft, counts, {"a": mechanism})["a"]
    assert known["tv_inverted"] < 1e-9
    assert known["tv"] > 0.1
    assert infer_label_distributions(soft, counts, {})["a"]["tv_inverted"] == known["tv"]


def test_randomized_response_averages_out():
    truth = np.array([0.6, 0.3, 0.1, 0.0])
    labels = np.random.default_rng(0).choice(4, 40_000, p=truth)
    mechanism = RandomizedResponse(epsilon_per_query=1)
    released = mechanism.apply(np.eye(4)[labels], STREAM)
    figures = infer_label_distributions({"a": released}, {"a": truth}, {"a": mechanism})["a"]
    assert figures["tv"] > 0.2
    assert figures["tv_inverted"] < 0.03


def test_membership_attacks_find_a_planted_memory():
    """Confidence alone is fooled by easy rows; references are not."""
    n, generator = 600, np.random.default_rng(1)
    label = generator.integers(0, 5, 2 * n)
    ease = generator.normal(0, 3, 2 * n)

    def answer(bonus):
        logits = generator.normal(0, 0.3, (2 * n, 5))
        logits[np.arange(2 * n), label] += ease + bonus
        raised = np.exp(logits)
        return raised / raised.sum(axis=1, keepdims=True)

    member = np.arange(2 * n) < n
    target = answer(1.5 * member)
    references = np.stack([answer(0.0) for _ in range(3)])
    plain = confidence_scores(target, label)
    lira = lira_scores(target, references, label)
    assert 0.55 < auc(plain[:n], plain[n:]) < auc(lira[:n], lira[n:])
    assert auc(lira[:n], lira[n:]) > 0.95
    honest = lira_scores(answer(0.0), np.stack([answer(0.0) for _ in range(9)]), label)
    assert abs(auc(honest[:n], honest[n:]) - 0.5) < 0.06
    with pytest.raises(ValueError, match="reference"):
        lira_scores(target, references[:0], label)
    own = AttackInputs(n, label, target, references, references[:0])
    by_client, pooled = run_membership_attacks({"a": own, "b": own}, delta=1e-5, seed=0)
    assert list(by_client["a"]) == ["confidence", "cooperative-lira"]
    assert pooled["cooperative-lira"].num_members == 2 * n


def test_float16_saturation_keeps_scores_finite():
    sure = np.array([[1.0, 0.0, 0.0], [0.0, 1.0, 0.0]]).astype(np.float16)
    assert np.isfinite(confidence_scores(sure, np.array([0, 0]))).all()


def test_identification_links_teachers_that_differ():
    skill = simplex(2, 400, 5, sharp=0.5)
    tilted = {}
    for client in range(4):
        tilt = np.ones(5)
        tilt[client] = 3
        tilted[f"p{client}"] = skill * tilt / (skill * tilt).sum(axis=1, keepdims=True)
    found = reidentify_clients(tilted, {name: p.sum(axis=0) for name, p in tilted.items()}, 0)
    assert found["linked"] == found["by_label_counts"] == 1
    assert found["chance"] == 0.25
    same = {f"p{k}": simplex(10 + k, 400, 5) for k in range(6)}
    assert reidentify_clients(same, {}, 0)["linked"] < 0.6
    assert "reason" in reidentify_clients({"p0": skill}, {}, 0)


def test_clients_that_answer_alike_are_told_apart_by_chance():
    """The cheapest assignment is then every assignment, and no longer the right one."""
    counts = {f"p{k}": np.array([5.0, 5]) for k in range(5)}
    uniform = {name: np.full((8, 2), 0.5) for name in counts}
    found = reidentify_clients(uniform, counts, 0)
    assert found["linked"] == pytest.approx(0.2, abs=0.05)
    assert found["by_label_counts"] == pytest.approx(0.2, abs=0.15)
    # Two pairs of twins: each client is known up to its twin.
    twins = {f"p{k}": np.tile([[0.9, 0.1], [0.1, 0.9]][k // 2], (8, 1)) for k in range(4)}
    found = reidentify_clients(twins, {name: probs[0] for name, probs in twins.items()}, 0)
    assert found["linked"] == pytest.approx(0.5, abs=0.1)
    assert found["by_label_counts"] == pytest.approx(0.5, abs=0.25)


def test_embeddings_of_private_rows_are_found():
    generator = np.random.default_rng(3)
    private, control = generator.normal(size=(2, 300, 8))
    planted = compare_embeddings(private[:100] + 1e-3, private, control, 0)
    assert planted["nearest_is_private"] == 1 and planted["low"] > 0.9
    fresh = compare_embeddings(generator.normal(size=(400, 8)), private, control, 0)
    assert fresh["low"] < 0.5 < fresh["high"]
    distances, rows = nearest_neighbors(private[:3], private)
    assert distances == pytest.approx(np.zeros(3), abs=1e-6)
    assert rows.tolist() == [0, 1, 2]
    assert compare_embeddings(private, private, control[:0], 0)["n"] == 0


def test_many_embeddings_beside_few_rows_are_no_proof():
    """All are compared with the same rows: as independent coins they miss one half in a third."""
    missed = 0
    for seed in range(60):
        generator = np.random.default_rng(seed)
        private, control = generator.normal(size=(2, 30, 2))
        found = compare_embeddings(generator.normal(size=(500, 2)), private, control, 0)
        missed += not found["low"] <= 0.5 <= found["high"]
    assert missed <= 8
    one_row = compare_embeddings(np.zeros((500, 2)), private, control, 0)
    assert one_row["low"] < 0.05 and one_row["high"] > 0.95


def test_suspects_are_matched_and_never_on_both_sides():
    private = {"text": [f"row {i}" for i in range(60)], "label": [i % 3 for i in range(60)]}
    held_out = {
        "text": ["ROW  1", "row 2", *(f"new {i}" for i in range(20))],
        "label": [1, 2, *([0] * 4), *([1] * 16)],
    }
    draws = {"unseen": np.array([3, 4]), "seed": 0, "client": "p"}
    own = sample_challenge_set(private, held_out, ["new 19"], max_samples=100, **draws)
    half = len(own.members)
    assert half == len(own.nonmembers) == 4 + 15
    assert (np.sort(own.label[:half]) == np.sort(own.label[half:])).all()
    assert not {0, 1} & set(own.nonmembers)
    assert not {1, 2, 3, 4} & set(own.members)
    few = sample_challenge_set(private, held_out, [], max_samples=5, **draws)
    assert len(few.members) == 5
    again = sample_challenge_set(private, held_out, [], max_samples=5, **draws)
    assert (few.members == again.members).all()
    assert not len(sample_challenge_set(private, {}, [], max_samples=5, **draws).members)


def test_mechanisms_are_read_from_the_ledger():
    entry = {"client": "a", "kind": "probabilities"}
    softened = entry | {"mechanism": "temperature", "parameters": {"temperature": 2.5}}
    foreign = entry | {"client": "b", "mechanism": "of another house"}
    assert used_mechanisms([softened, foreign]) == {"a": Temperature(temperature=2.5)}


def test_a_promise_is_broken_at_95_percent_for_all_attacks_together_at_its_own_delta():
    generator, n, inputs = np.random.default_rng(0), 300, {}
    for client in "abc":
        told = np.where(np.arange(2 * n) < n, 0.8, 0.2) > generator.random(2 * n)
        target = np.where(told[:, None], [0.9, 0.1], [0.1, 0.9])
        none = np.empty((0, 2 * n, 2))
        inputs[client] = AttackInputs(n, np.zeros(2 * n, np.int64), target, none, none)
    promised = {"a": 1e-2}
    results, _ = run_membership_attacks(inputs, delta=1e-5, seed=0, claimed=promised, num_seeds=2)
    assert [results[client]["confidence"].delta for client in "abc"] == [1e-2, 1e-5, 1e-5]
    for client, bounds in compare_epsilons(results, {}).items():
        scores = confidence_scores(inputs[client].target_probs, inputs[client].label)
        delta, seed = promised.get(client, 1e-5), derive_seed(0, client, 0, "confidence")
        wanted = epsilon_lower_bound(
            scores[:n], scores[n:], delta=delta, seed=seed, confidence=1 - 0.05 / 6
        )
        assert bounds.lower == wanted < results[client]["confidence"].epsilon_lower


def test_only_a_lower_bound_above_the_claim_contradicts_it():
    assert EpsilonBounds(lower=2.0, upper=1.0).is_violated
    assert not EpsilonBounds(lower=1.0, upper=1.0).is_violated
    assert not EpsilonBounds(lower=2.0, upper=None).is_violated

"""The sensitivity of private votes, and what the server estimates from them."""

from __future__ import annotations

import numpy as np
import pytest
import scipy.optimize
import torch
from scipy.special import softmax

from fedkd.algorithms import Facts, Record
from fedkd.algorithms.votes import Descent, PrivateVotes, clipping_bias, vote
from fedkd.data.schema import DataSchema
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.generators.query_weights import query_weights
from tests.app.deploy.reviews import reviews

RNG = np.random.default_rng(0)
RANGE = {"type": "number", "constraints": {"minimum": -5, "maximum": 5}}
SCHEMA = DataSchema.from_dict({"fields": [{"name": name, **RANGE} for name in "abc"]})
SAMPLES = {
    "table": TableRows.from_arrays({name: RNG.normal(size=100) for name in "abc"}, SCHEMA),
    "embeddings": Embedded(RNG.normal(size=(100, 13)).astype(np.float32)),
    "words": Texts([text for text, _ in reviews(100, 0)]),
}
FACTS = Facts(num_classes=3, num_queries=39)
SUMS = next(PrivateVotes().schedule(FACTS)).release


def votes_of(weights, label, scores):
    return vote(Record(Texts([""]), label, FACTS, weights), {"scores": scores})["votes"]


@pytest.mark.parametrize("scale", [0.0, 1.0, 1e6, 1e30, np.inf, np.nan])
@pytest.mark.parametrize("rows", [range(39), [0] * 39], ids=["distinct", "equal"])
@pytest.mark.parametrize("name", SAMPLES)
def test_terms_are_bounded_and_independent_of_other_records_for_any_input(name, rows, scale):
    samples = SAMPLES[name]
    weights = query_weights(samples[np.array(rows)], 39)
    scores = scale * RNG.normal(size=(39, 3))

    def compute(start):
        own = list(map(weights.of(samples[start:]), range(100 - start)))
        with np.errstate(all="ignore"):
            return own, [SUMS.clip(votes_of(row, 1, scores).ravel()) for row in own]

    whole = compute(0)
    assert np.linalg.norm(whole[1], axis=1).max() <= SUMS.scale
    for start in (1, 98):
        for expected, actual in zip(whole, compute(start), strict=True):
            assert np.array_equal(expected[start:], actual)


def test_confidently_wrong_record_attains_the_sensitivity():
    votes = votes_of(np.ones(1), 1, np.array([[1e9, 0, 0]]))
    assert 0.999 < np.linalg.norm(SUMS.clip(votes.ravel())) / SUMS.scale <= 1


@pytest.mark.parametrize("label", range(3))
def test_votes_are_the_clipped_gradient_from_autograd(label):
    weights = np.array([0.6, 0.8])
    scores = torch.tensor([[4.0, 0, 1], [0, 1, 0]], dtype=torch.float64, requires_grad=True)
    torch.log_softmax(torch.tensor(weights) @ scores, dim=0)[label].backward()
    expected = scores.grad / max(scores.grad.norm(), 0.7)
    assert votes_of(weights, label, scores.detach().numpy()) == pytest.approx(expected.numpy())


def descend(scale, shift, stddev):
    """Start from a distorted truth, and return the last model's probabilities and the labels."""
    rng = np.random.default_rng(0)
    features = np.insert(0.5 * rng.normal(size=(10_000, 3)), 0, 0.3, axis=1)
    queries, records = np.split(features, [2000])
    truth = np.vstack([[0, 0, -4 / 0.3], 4 * np.eye(3)])
    labels = (records @ truth + rng.gumbel(size=(8000, 3))).argmax(axis=1)
    start = scale * truth
    start[0, 2] += shift / 0.3
    descent = Descent(start, queries, np.log(np.bincount(labels) / 8000), 5)
    for _ in range(5):
        residuals = np.eye(3)[labels] - softmax(records @ descent.coefficients, axis=1)
        residuals /= np.linalg.norm(residuals, axis=1, keepdims=True).clip(0.7)
        descent.step(rng.normal(records.T @ residuals, stddev), stddev, 8000)
    logits = records @ descent.coefficients
    return softmax(logits + clipping_bias(logits), axis=1), labels


@pytest.mark.parametrize(("scale", "shift"), [(0.6, 0), (1, -2), (1.5, 2)])
def test_votes_restore_the_confidence_and_the_rate_of_a_rare_class(scale, shift):
    probs, labels = descend(scale, shift, stddev=7)
    assert probs[:, 2].sum() / (labels == 2).sum() == pytest.approx(1, abs=0.1)
    accuracy = (probs.argmax(axis=1) == labels).mean()
    assert probs.max(axis=1).mean() == pytest.approx(accuracy, abs=0.03)


def test_overwhelming_noise_does_not_destroy_a_good_start():
    probs, labels = descend(1, 0, stddev=1e6)
    assert (probs.argmax(axis=1) == labels).mean() > 0.7


def test_gradient_of_the_calibration_equals_finite_differences(monkeypatch):
    minimize = scipy.optimize.minimize
    errors = []

    def checked(loss, start, **options):
        point = start + 0.3
        expected = scipy.optimize.approx_fprime(point, lambda theta: loss(theta)[0])
        errors.append(np.linalg.norm(loss(point)[1] - expected) / np.linalg.norm(expected))
        return minimize(loss, start, **options)

    monkeypatch.setattr(scipy.optimize, "minimize", checked)
    descend(0.6, 0, stddev=7)
    assert max(errors) < 1e-4

"""Selecting and calibrating a blend of two students from the clients' additive sums."""

from dataclasses import asdict, replace

import numpy as np
import pytest
from scipy.special import softmax
from sklearn.metrics import log_loss

from fedkd.algorithms.anchored import VALIDATION, AnchoredRounds
from fedkd.calibration.validation import SCALES, ValidationSums, held_out_losses
from fedkd.errors import ReleaseError
from fedkd.federation.facts import Facts
from fedkd.federation.releases.statistic import Query
from fedkd.federation.releases.steps import EncodedSums
from tests.errors import raises

QUERY = Query(3, ())
DECLARED = AnchoredRounds().checked_schedule(Facts(3, 50)).kinds[VALIDATION].release
INTEGERS = EncodedSums(name=VALIDATION, sums=DECLARED)


def sample(size: int, a: float = 1.0, b: float = 0.0, offsets=(0, 0, 0), seed: int = 0):
    """Return two students' logits, and labels drawn from a blend of them."""
    rng = np.random.default_rng(seed)
    current, first = rng.normal(0, 1.5, (2, size, 3))
    labels = (a * current + b * first + offsets + rng.gumbel(size=(size, 3))).argmax(axis=1)
    return current, first, labels


def summarize(current, first, labels) -> ValidationSums:
    return ValidationSums(
        count=np.array([float(len(labels))]),
        losses=held_out_losses(current, first, labels),
        observed=np.bincount(labels, minlength=3).astype(float),
        expected=softmax([current, first], axis=2).sum(axis=1),
    )


def test_losses_match_scikit_learn():
    current, first, labels = sample(200)
    probs = softmax(SCALES[5] * current + SCALES[2] * first, axis=1)
    expected = log_loss(labels, probs, normalize=False)
    assert held_out_losses(current, first, labels)[5, 2] == pytest.approx(expected)


def test_one_confidently_wrong_sample_costs_at_most_ten_nats():
    logits = np.array([[1e30, -1e30]])
    assert held_out_losses(logits, logits, np.array([1])).max() == 10


@pytest.mark.parametrize("scales", [(1.0, 0.0), (0.5, 0.0), (1.5, 0.0), (0.7, 0.4), (0.0, 1.0)])
def test_scales_recover_the_temperature_and_blend_behind_the_labels(scales):
    assert summarize(*sample(4000, *scales)).scales == pytest.approx(scales, abs=0.1)


def test_temperature_stays_near_one_on_a_few_samples():
    assert sum(summarize(*sample(3, a=5.0)).scales) == pytest.approx(1, abs=0.25)


def test_loss_approaches_the_cross_entropy_of_the_true_model():
    current, first, labels = sample(4000, 0.6, 0.3)
    expected = log_loss(labels, softmax(0.6 * current + 0.3 * first, axis=1))
    assert summarize(current, first, labels).loss == pytest.approx(expected, abs=0.005)


def test_total_over_clients_equals_the_sums_of_their_pooled_samples():
    arrays = sample(100)
    rows = slice(30), slice(30, 30), slice(30, None)
    total = ValidationSums.total(summarize(*(array[part] for array in arrays)) for part in rows)
    for name, expected in asdict(summarize(*arrays)).items():
        np.testing.assert_allclose(getattr(total, name), expected)


def test_intercepts_recover_a_class_shift_although_the_queries_have_another():
    sums = summarize(*sample(4000, offsets=(0.5, 0, 0)))
    current, first, _ = sample(4000, seed=1)
    intercepts = sums.intercepts(current + np.array([0, 0, 0.5]), first, sums.scales, noise=0.0)
    assert intercepts - intercepts[1] == pytest.approx([0.5, 0, 0], abs=0.15)


def lie(honest: ValidationSums, favorite: tuple[int, int], count: float) -> ValidationSums:
    """Return the most extreme sums in favor of one blend."""
    losses = np.full_like(honest.losses, 10 * count)
    losses[favorite] = 0
    return replace(honest, count=np.array([count]), losses=losses)


def test_bound_keeps_a_liar_with_a_tenth_of_the_data_from_choosing_a_bad_blend():
    current, first, labels = sample(900)
    honest, start = summarize(current, first, labels), summarize(first, first, labels)
    liar = lie(honest, favorite=(0, 7), count=500)  # It has 1,000 samples, and the others 9,000.
    assert ValidationSums.total([honest, liar]).scales[0] < 0.1
    liar_start = replace(liar, losses=np.full_like(liar.losses, 2500))
    total = ValidationSums.total([honest.bounded(start, 9000), liar.bounded(liar_start, 1000)])
    assert total.scales == pytest.approx(honest.scales, abs=0.01)
    assert total.count == 1000


def test_no_reply_selects_a_model_that_ignores_both_students():
    current, first, labels = sample(100)
    sums = lie(summarize(current, first, labels), favorite=(0, 0), count=1e6)
    assert sum(sums.scales) >= SCALES[1]
    assert np.isfinite(sums.intercepts(current, first, sums.scales, noise=1.0)).all()


def encode(sums: ValidationSums) -> dict[str, np.ndarray]:
    exact = {name: np.rint(DECLARED.scale * array) for name, array in asdict(sums).items()}
    return INTEGERS.unflatten(INTEGERS.encode(exact, QUERY), QUERY)


def test_honest_reply_is_accepted_and_decoded_to_within_its_rounding():
    sums = summarize(*sample(50))
    INTEGERS.check(encode(sums), QUERY, 500)
    decoded = INTEGERS.decode(encode(sums), INTEGERS.resolution(QUERY))
    for name, expected in asdict(sums).items():
        np.testing.assert_allclose(decoded[name], expected, atol=1 / 32)


@pytest.mark.parametrize(
    ("key", "factor"),
    [("count", 10), ("losses", -1), ("losses", 100), ("observed", 100), ("expected", -1)],
)
def test_reply_that_no_data_can_give_is_rejected(key, factor):
    sums = summarize(*sample(50))
    forged = replace(sums, **{key: factor * getattr(sums, key)})
    with raises(ReleaseError, key=key, code="impossible_sums"):
        INTEGERS.check(encode(forged), QUERY, 500)

"""Sensitivity and utility of class prototypes, on arrays."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from fedkd._utils.fixed_point import scale_to_norm
from fedkd.generators import SENSITIVITY, EmbeddingKind, prototypes
from fedkd.generators.discriminant import normalize
from fedkd.generators.prototypes import ClassSumKind, Projection, fit_head, fit_projection
from tests.federation.privacy.class_sums import class_sums


def floats(*shape):
    return arrays(np.float64, shape, elements=st.floats() | st.floats(-2, 2))


@settings(max_examples=150, deadline=None)
@given(floats(6, 3), arrays(np.int64, 6, elements=st.integers(0, 2)), floats(3), floats(3, 4))
def test_sensitivity_holds_in_integers_for_any_input(features, labels, mean, matrix):
    projection = Projection(mean, matrix)
    full, rest = (class_sums(features[i:], labels[i:], 3, projection) for i in (0, 1))
    client = scale_to_norm(full.ravel(), SENSITIVITY)
    for change in (full - rest, client):
        assert 0.99 < sum(value**2 for value in change.ravel().tolist()) / SENSITIVITY**2 <= 1
    assert not scale_to_norm(class_sums(features[:0], labels[:0], 3, projection), SENSITIVITY).any()


def test_projection_onto_rounding_errors_does_not_couple_samples():
    features = np.random.default_rng(0).normal(size=(37, 384))
    null_space = Projection(np.zeros(384), 1e20 * np.linalg.svd(features)[2][37:100].T)
    labels = np.zeros(37, np.int64)
    single = sum(class_sums(row[None], labels[:1], 1, null_space) for row in features)
    assert np.array_equal(class_sums(features, labels, 1, null_space), single)


def accuracy(prior, noise, spread, *, off_domain=False):
    rng = np.random.default_rng(0)
    centers, labels = rng.normal(size=(2, len(prior), 48)), rng.choice(len(prior), 1500, p=prior)
    private, test, public = rng.normal(centers[[0, 0, int(off_domain)]][:, labels], spread)
    projection, stddev = fit_projection(public, 48), noise * SENSITIVITY
    total = rng.normal(class_sums(private, labels, len(prior), projection), stddev)
    weight, bias = fit_head(total, stddev, public, projection)
    return np.mean((test @ weight.T + bias).argmax(axis=1) == labels)


@pytest.mark.parametrize(("off_domain", "noise", "gain"), [(False, 10, 0.1), (True, 4, -0.01)])
def test_denoising_helps_in_domain_and_is_harmless_off_domain(monkeypatch, off_domain, noise, gain):
    denoised = accuracy([1 / 30] * 30, noise, 1, off_domain=off_domain)
    monkeypatch.setattr(prototypes, "MAX_SHRINKAGE", 0)
    assert denoised > accuracy([1 / 30] * 30, noise, 1, off_domain=off_domain) + gain


def test_overlapping_imbalanced_classes_beat_the_majority_class():
    assert accuracy([0.9, 0.1], 1, 4) > 0.92


def test_constant_public_features_give_a_finite_head():
    public, total = np.ones((5, 3)), np.random.default_rng(0).normal(size=(2, 4))
    assert all(np.isfinite(a).all() for a in fit_head(total, 1, public, fit_projection(public, 9)))


def test_class_sums_estimate_the_same_means_as_embedding_statistics():
    rng = np.random.default_rng(0)
    labels = np.arange(300) % 3
    features = normalize(rng.normal(size=(300, 8)) + 3 * np.eye(8)[labels])
    expected = [features[labels == label].mean(axis=0) for label in range(3)]
    for kind in (ClassSumKind(3, 8), EmbeddingKind(3, 8, 8)):
        classes = kind.estimate_means(kind.compute(features, labels, None)["sums"], 0)
        np.testing.assert_allclose(classes.means, expected, atol=2e-3)

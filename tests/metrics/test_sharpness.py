"""Sharpening probabilities to match a target mean entropy."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedkd.metrics.sharpness import match_entropy, mean_entropy, sharpen


def random_probs(seed: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).dirichlet(np.ones(4), 50)


@settings(max_examples=30, deadline=None, derandomize=True)
@given(st.floats(0.05, 8.0), st.integers(0, 1000))
def test_entropy_matching_recovers_the_sharpening_exponent(power: float, seed: int) -> None:
    probs = random_probs(seed)
    sharper = probs**power / (probs**power).sum(axis=1, keepdims=True)
    matched, converged = match_entropy(probs, mean_entropy(sharper))
    assert converged
    np.testing.assert_allclose(matched, sharper, atol=1e-4)


def test_match_entropy_preserves_class_ranking_and_normalization() -> None:
    matched, _ = match_entropy(random_probs(), 0.3)
    assert mean_entropy(matched) == pytest.approx(0.3, abs=1e-6)
    np.testing.assert_array_equal(matched.argsort(axis=1), random_probs().argsort(axis=1))
    np.testing.assert_allclose(matched.sum(axis=1), 1)


@pytest.mark.parametrize("entropy", [-1.0, 0.0, np.log(4) + 0.1])
def test_entropy_matching_returns_closest_result_if_target_is_unreachable(entropy: float) -> None:
    tied = np.vstack([random_probs(), [[0.5, 0.5, 0.0, 0.0]]])
    matched, converged = match_entropy(tied, entropy)
    assert not converged
    assert np.isfinite(matched).all()
    ends = [mean_entropy(sharpen(tied, power)) for power in (1e-3, 1e3)]
    closest = min(ends, key=lambda end: abs(end - entropy))
    assert mean_entropy(matched) == pytest.approx(closest, abs=1e-3)


def test_mean_entropy_handles_zero_probabilities() -> None:
    assert mean_entropy(np.array([[0.5, 0.5, 0.0], [1.0, 0.0, 0.0]])) == pytest.approx(
        np.log(2) / 2
    )

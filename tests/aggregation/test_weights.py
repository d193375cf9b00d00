"""Formulas and invariants of the teacher weighting schemes."""

from typing import get_args

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedkd._utils.arrays import Float64Array
from fedkd.aggregation.weights import WeightingScheme, scheme_weights
from fedkd.errors import ScenarioError
from tests.errors import raises

SCHEMES: tuple[WeightingScheme, ...] = get_args(WeightingScheme)
property_settings = settings(max_examples=30, deadline=None, derandomize=True)


def random_inputs(
    seed: int, teachers: int = 4, num_samples: int = 6, num_classes: int = 5
) -> tuple[Float64Array, ...]:
    rng = np.random.default_rng(seed)
    probs = rng.dirichlet(np.ones(num_classes), (teachers, num_samples)) + 1e-6
    bias = rng.dirichlet(np.ones(num_classes), teachers)
    sizes = rng.integers(1, 1000, teachers).astype(float)
    return probs / probs.sum(axis=2, keepdims=True), sizes, bias


@pytest.mark.parametrize(
    ("scheme", "formula"),
    [
        ("uniform", lambda p, n, b: 1.0),
        ("size", lambda p, n, b: n),
        ("bias", lambda p, n, b: sum((x - y) ** 2 for x, y in zip(p, b, strict=True)) ** 0.5),
        ("norm", lambda p, n, b: sum((x - 1 / len(p)) ** 2 for x in p) ** 0.5),
    ],
)
def test_weighting_scheme_matches_its_formula(scheme: WeightingScheme, formula: object) -> None:
    probs, sizes, bias = random_inputs(1)
    raw = scheme_weights(scheme, probs, sizes, bias, normalize=False)
    weights = scheme_weights(scheme, probs, sizes, bias)
    assert raw.dtype == np.float64
    for row in range(6):
        expected = np.array([formula(probs[k, row], sizes[k], bias[k]) for k in range(4)])  # type: ignore[operator]
        np.testing.assert_allclose(weights[:, row], expected / expected.sum())
        np.testing.assert_allclose(
            raw[:, row], expected / sizes.sum() if scheme == "size" else expected
        )


@pytest.mark.slow
@property_settings
@given(st.sampled_from(SCHEMES), st.integers(0, 2**32 - 1), st.permutations(range(4)))
def test_weights_are_normalized_and_equivariant_to_teacher_order(
    scheme: WeightingScheme, seed: int, order: list[int]
) -> None:
    probs, sizes, bias = random_inputs(seed)
    weights = scheme_weights(scheme, probs, sizes, bias)
    assert weights.shape == (4, 6)
    assert (weights >= 0).all()
    np.testing.assert_allclose(weights.sum(axis=0), 1)
    moved = scheme_weights(scheme, probs[order], sizes[order], bias[order])
    np.testing.assert_allclose(moved, weights[order])


@property_settings
@given(st.sampled_from(SCHEMES), st.integers(0, 2**32 - 1), st.permutations(range(5)))
def test_teacher_weights_are_invariant_to_class_order(
    scheme: WeightingScheme, seed: int, order: list[int]
) -> None:
    probs, sizes, bias = random_inputs(seed)
    weights = scheme_weights(scheme, probs, sizes, bias)
    np.testing.assert_allclose(
        scheme_weights(scheme, probs[..., order], sizes, bias[:, order]), weights, rtol=1e-9
    )


@pytest.mark.parametrize("scheme", ["norm", "bias", "size"])
def test_all_zero_weights_fall_back_to_uniform(scheme: WeightingScheme) -> None:
    uniform = np.full((3, 2, 4), 0.25)
    weights = scheme_weights(scheme, uniform, np.zeros(3), np.full((3, 4), 0.25))
    np.testing.assert_allclose(weights, 1 / 3)


@pytest.mark.parametrize("scheme", SCHEMES)
def test_fully_masked_sample_gets_uniform_weights(scheme: WeightingScheme) -> None:
    probs, sizes, bias = random_inputs(3)
    delivered = np.ones((4, 6))
    delivered[:, 2] = 0
    weights = scheme_weights(scheme, probs, sizes, bias, factors=delivered)
    np.testing.assert_allclose(weights[:, 2], 1 / 4)


def test_confident_teacher_gets_larger_weight() -> None:
    probs = np.array([[[0.97, 0.01, 0.01, 0.01]], [[0.3, 0.3, 0.2, 0.2]]])
    weights = scheme_weights("norm", probs, np.ones(2))
    assert weights[0, 0] > weights[1, 0]


def test_bias_weighting_requires_one_class_bias_estimate_per_teacher() -> None:
    probs, sizes, bias = random_inputs(2)
    with raises(ScenarioError, key="weights", value="bias"):
        scheme_weights("bias", probs, sizes)
    with raises(ScenarioError, key="weights", value="bias"):
        scheme_weights("bias", probs, sizes, bias[:2])


@pytest.mark.parametrize("scheme", SCHEMES)
def test_teacher_weights_are_finite_for_a_single_class(scheme: WeightingScheme) -> None:
    weights = scheme_weights(scheme, np.ones((3, 2, 1)), np.ones(3), np.ones((3, 1)))
    np.testing.assert_allclose(weights, 1 / 3)


@property_settings
@given(st.integers(0, 2**32), st.sampled_from(SCHEMES), st.integers(0, 3))
def test_weights_are_renormalized_without_missing_teacher(
    seed: int, scheme: WeightingScheme, missing: int
) -> None:
    probs, sizes, bias = random_inputs(seed)
    present = np.ones(probs.shape[:2])
    present[missing, ::2] = 0
    weights = scheme_weights(scheme, probs, sizes, bias, factors=present)
    kept = np.delete(np.arange(4), missing)
    single = scheme_weights(scheme, probs[kept], sizes[kept], bias[kept])
    assert (weights[missing, ::2] == 0).all()
    np.testing.assert_allclose(weights.sum(axis=0), 1)
    np.testing.assert_allclose(weights[kept][:, ::2], single[:, ::2], atol=1e-12)

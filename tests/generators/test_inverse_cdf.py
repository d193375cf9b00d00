"""Drawing all classes at once gives the same samples as drawing one class at a time."""

import numpy as np
import pytest

from fedkd.generators.base import inverse_cdf, inverse_cdf_by_class


@pytest.mark.parametrize("num_outcomes", [1, 2, 3, 8, 13, 100])
def test_search_agrees_with_numpy_on_ties_and_empty_classes(num_outcomes):
    weights = np.random.default_rng(0).integers(0, 3, (20, num_outcomes)).astype(float)
    weights[0] = 0
    uniforms = np.linspace(0, 1, 65)
    found = inverse_cdf_by_class(weights, np.arange(20).repeat(65), np.tile(uniforms, 20))
    np.testing.assert_array_equal(
        found.reshape(20, 65), [inverse_cdf(w, uniforms) for w in weights]
    )

"""The fast quantiles of a sorted column are NumPy's."""

import numpy as np
import pytest

from fedkd._utils.arrays import sorted_quantiles


@pytest.mark.parametrize("size", [1, 2, 7, 100, 1001])
def test_quantiles_equal_numpys(size):
    values = np.sort(np.random.default_rng(0).normal(size=size))
    levels = [0, 0.05, 0.1, 0.25, 0.5, 0.75, 0.9, 0.95, 1]
    assert sorted_quantiles(values, levels) == np.quantile(values, levels).tolist()

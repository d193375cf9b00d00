"""Clipping leaves honest clients alone, whatever their sizes and classes, and bounds a liar."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.generators import SENSITIVITY
from fedkd.generators.clipping import clipping_weights
from fedkd.generators.suppression import Suppression

IID = np.split(np.arange(600), 5)
SKEWED = [np.arange(0, 600, 3), np.arange(1, 600, 3), *np.split(np.arange(2, 600, 3), [3, 20, 80])]


def messages(case, parts, stddev=0.0):
    rng = np.random.default_rng(0)
    exact = [case.compute(rows, suppression=None if stddev else Suppression()) for rows in parts]
    return [{name: rng.normal(array, stddev) for name, array in arrays.items()} for arrays in exact]


@pytest.mark.parametrize("stddev", [0, SENSITIVITY])
@pytest.mark.parametrize("parts", [IID, SKEWED, [np.arange(0, 300, 3), *np.split(IID[4], 4)]])
def test_honest_clients_of_any_size_and_skew_keep_their_weight(case, parts, stddev):
    sizes = [len(rows) for rows in parts]
    stddevs = [stddev] * len(parts)
    weights = clipping_weights(case.kind, messages(case, parts, stddev), sizes, stddevs)
    assert weights.min() > 0.95


@pytest.mark.parametrize(("factor", "limit"), [(-1, 0.01), (10, 0.12)])
def test_negated_or_inflated_statistics_are_scaled_down(case, factor, limit):
    first, *others = messages(case, IID)
    forged = {name: factor * array for name, array in first.items()}
    weights = clipping_weights(case.kind, [forged, *others], [120] * 5)
    assert weights[0] < limit and (weights[1:] == 1).all()


def test_one_class_cannot_get_a_longer_sum_than_its_size_explains(case):
    first, *others = messages(case, IID)
    name = case.kind.class_array
    forged = first[name].copy()
    direction = np.zeros(forged.shape[1])
    direction[1:3] = 1, -1  # It leaves the class size alone.
    forged[0] += 1000 * SENSITIVITY * direction
    weights = clipping_weights(case.kind, [first | {name: forged}, *others], [120] * 5)
    assert np.linalg.norm(weights[0] * forged[0]) < 1.5 * np.linalg.norm(first[name][0])


def test_claiming_more_noise_than_the_median_lowers_the_weight(case):
    stddevs = SENSITIVITY * np.array([5, 1, 1, 1, 1])
    weights = clipping_weights(case.kind, messages(case, IID, SENSITIVITY), [120] * 5, stddevs)
    np.testing.assert_allclose(weights, [0.2, 1, 1, 1, 1])

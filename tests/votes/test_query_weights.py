"""The features of a table's rows, and the weights of its columns."""

import numpy as np
import pytest
from scipy.special import softmax

from fedkd.data.types.embedded import Embedded
from fedkd.data.types.table import TableRows
from fedkd.votes.exact_sums import UNIT, clip_rows
from fedkd.votes.query_weights import query_weights
from fedkd.votes.row_vectors import RowVectors

SIZE = 200


def table(**columns):
    return TableRows.from_columns(columns, "rows", None)


def features(weights, rows):
    return np.vstack(list(weights.features(rows)))


def fit_scores(weights, rows, logits):
    coefficients = np.linalg.lstsq(features(weights, rows), logits, rcond=1e-3)[0]
    return weights.basis @ coefficients


def test_outlier_does_not_squeeze_a_skewed_column_into_one_point():
    rows = table(x=np.append(np.arange(99.0), 1e6))
    encoded = RowVectors(rows).encode(rows)[:, 0]
    assert encoded[75] - encoded[25] > 0.4
    assert encoded[-1] - encoded[-2] > 0.5, "and the outlier stays apart"


def test_missing_number_differs_from_a_typical_one_if_the_queries_have_any():
    queries = table(x=np.append(np.linspace(-1, 1, 41), [np.nan] * 10))
    missing, typical = features(query_weights(queries, 51), table(x=[np.nan, 0.0]))
    assert missing @ typical < 0.5


def test_columns_of_an_interaction_outweigh_an_idle_one_which_keeps_a_weight():
    rng = np.random.default_rng(0)
    a, b, idle = rng.uniform(-1, 1, (3, 600))
    rows = table(a=a, idle=idle, b=b, code=rng.choice([*"xyz"], 600))
    weights = query_weights(rows, SIZE)
    logits = np.column_stack([4 * a * b, np.zeros(600)])
    scores = fit_scores(weights, rows, logits)
    found = weights.column_weights(rows, scores, signal_to_noise=1e4)
    noisy = weights.column_weights(rows, scores, signal_to_noise=10)
    assert max(noisy) < 1.1 * min(noisy)
    assert min(found[[0, 2]]) > 2 * max(found[[1, 3]])
    assert min(found) > 0.2 * max(found)

    def error(kernel):
        predicted = features(kernel, rows) @ kernel.basis.T @ fit_scores(kernel, rows, logits)
        return np.abs(softmax(predicted, axis=1) - softmax(logits, axis=1)).mean()

    assert error(query_weights(rows, SIZE, column_weights=found)) < 0.8 * error(weights)


def test_model_that_ignores_its_input_weights_all_columns_alike():
    rows = table(a=np.arange(50.0), constant=np.ones(50), code=["x", "y"] * 25)
    found = query_weights(rows, 50).column_weights(rows, np.zeros((50, 2)), 1e4)
    assert found == pytest.approx(found[0]) and found[0] > 0


@pytest.mark.slow
@pytest.mark.parametrize("is_table", [True, False])
def test_features_of_the_server_agree_with_the_exact_weights_of_a_client(is_table):
    values = np.random.default_rng(0).normal(size=(600, 2))
    queries = table(a=values[:, 0], b=values[:, 1]) if is_table else Embedded(np.float32(values))
    weights = query_weights(queries, SIZE, ridge=0.005)
    exact = np.vstack([clip_rows(block, 1) / UNIT for block in weights.blocks(queries)])
    assert features(weights, queries) == pytest.approx(exact @ weights.basis, abs=1e-3)


def test_map_is_reused_only_for_equal_queries_and_settings():
    def fit(last=49.0, size=20, **options):
        return query_weights(table(a=[*range(49), last], b=np.arange(50.0) % 7), size, **options)

    changes = [{"last": 50.0}, {"size": 21}, {"ridge": 0.01}, {"column_weights": np.array([1, 2])}]
    for change in changes:
        assert fit() is fit()
        assert fit() is not fit(**change)

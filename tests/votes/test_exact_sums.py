"""Attacks on the proof that one record changes the exact sum of votes by at most its bound."""

from itertools import product

import numpy as np
import pytest
import torch

from fedkd.data.schema import DataSchema
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.generators.column_partitions import divide_column
from fedkd.votes import exact_sums
from fedkd.votes.exact_sums import clip_rows, sum_votes
from fedkd.votes.query_weights import query_weights
from fedkd.votes.row_vectors import NUM_BINS, RowVectors
from tests.app.deploy.reviews import reviews
from tests.generators.conftest import bounded

RNG = np.random.default_rng(0)
SIZE = 270  # more than one block
BOUND = 4096
RANGE = {"type": "number", "constraints": {"minimum": -5, "maximum": 5}}
SCHEMA = DataSchema.from_dict({"fields": [{"name": name, **RANGE} for name in "abc"]})
EXTREMES = [0, 1, 5e-324, 1e300, -1e300, np.nan]
SAMPLES = {
    "table": TableRows.from_arrays({name: RNG.normal(size=SIZE) for name in "abc"}, SCHEMA),
    "table without a schema": TableRows.from_columns(
        {"a": RNG.choice(EXTREMES, SIZE), "b": RNG.random(SIZE), "c": RNG.choice([*"xyz"], SIZE)},
        "rows",
        None,
    ),
    "embeddings": Embedded(RNG.normal(size=(SIZE, 13)).astype(np.float32)),
    "words": Texts([text for text, _ in reviews(SIZE, 0)]),
}


def total(blocks, labels, scores, sensitivity=BOUND):
    return sum_votes(blocks, np.int64(labels), scores, residual_norm=0.7, sensitivity=sensitivity)


HOSTILE_COLUMNS = [(0, 0, 0), (1e300, -1e300, 5e-324), (np.nan, np.inf, 1), (2**-12, 0, 0)]


@pytest.mark.parametrize("rows", [range(39), [0] * 39], ids=["distinct", "equal"])
@pytest.mark.parametrize(
    ("name", "columns"),
    [*product(SAMPLES, [None]), *product(["table", "table without a schema"], HOSTILE_COLUMNS)],
    ids=str,
)
def test_terms_are_bounded_and_independent_of_other_records_for_any_input(name, columns, rows):
    samples = SAMPLES[name]
    weights = query_weights(
        samples[np.array(rows)], 39, column_weights=columns and np.array(columns)
    )
    labels = np.arange(SIZE) % 3
    everyone = np.arange(SIZE)
    orders = [everyone, everyone[1:], RNG.permutation(SIZE), everyone[-1:]]
    blocks = [list(weights.blocks(samples[order])) for order in orders]
    for order, own in zip(orders, blocks, strict=True):
        assert np.array_equal(np.vstack(own), np.vstack(blocks[0])[order])

    # Scores outside of the weights' span cancel up to rounding, which large ones amplify.
    scores = RNG.normal(size=(39, 3))
    canceling = scores - weights.basis @ (weights.basis.T @ scores)
    hostile = [scale * scores for scale in (0, 1, 1e6, 1e30, np.inf, np.nan)] + [1e15 * canceling]
    changes = []
    for scores in hostile:
        whole, neighbor, shuffled, _ = (
            total(own, labels[order], scores) for order, own in zip(orders, blocks, strict=True)
        )
        assert np.array_equal(whole, shuffled)
        changes.append(np.linalg.norm(whole - neighbor))
    attainable = min(1, np.linalg.norm(blocks[0][0][0]))  # A text's weights can be shorter.
    assert 0.98 * attainable * BOUND < max(changes) <= BOUND


@pytest.mark.parametrize("steps", [3, 8, 23])
def test_subnormal_bounds_leave_records_independent_without_flushing_denormals(steps):
    """These bounds once gave an unsorted grid, on which a row's result depends on the last."""
    bound = steps * 5e-324 * 2.5e14
    field = bounded("x", "number", -bound, bound) | {"skewed": True, "typicalRange": [1e-320, 1e15]}
    schema = DataSchema.from_dict({"fields": [field]})
    (cells,) = divide_column(schema.fields[0], NUM_BINS)
    assert (np.diff(cells.grid) >= 0).all() and (np.diff(cells.edges) >= 0).all()

    vectors = RowVectors(TableRows.from_arrays({"x": np.linspace(-bound, bound, 7)}, schema))

    def encode(*values):
        return vectors.encode(TableRows.from_arrays({"x": np.array(values)}, schema))

    for first in (-bound, -bound / steps, bound / steps, bound):
        assert np.array_equal(encode(first, 0.0)[1:], encode(0.0))


def test_products_at_the_limits_equal_those_of_python_integers():
    rows = RNG.uniform(0.99, 1, (1, 2**15))
    integers = exact_sums.to_integers(rows, 19, 1)[0]
    assert int(np.einsum("i,i", integers, integers)) == sum(int(value) ** 2 for value in integers)
    for row in (rows, np.ones((1, 4)), np.full((1, 3), np.inf), np.eye(1, 2) / 2**19):
        assert sum(int(value) ** 2 for value in clip_rows(row, 1e-300)[0]) <= 2**30
    with pytest.raises(OverflowError):
        total([], [], np.zeros((2**12 + 1, 2)))


def test_rounding_of_many_small_votes_stays_within_the_bound():
    """All values cross a rounding threshold together, as the number of equal records grows."""
    weights = np.full((12, 2500), 0.02)
    scores = np.tile([1e9, 0], (2500, 1))
    totals = [total([weights[:size]], [1] * size, scores) for size in range(13)]
    changes = np.linalg.norm(np.diff(totals, axis=0), axis=(1, 2))
    assert 0.98 * BOUND < changes.max() <= BOUND


def test_confidently_wrong_record_attains_the_sensitivity():
    votes = total([np.ones((1, 1))], [1], np.array([[1e9, 0, 0]]))
    assert 0.999 < np.linalg.norm(votes) / BOUND <= 1


@pytest.mark.parametrize("label", range(3))
def test_votes_are_the_clipped_gradient_from_autograd(label):
    weights = np.array([0.6, 0.8])
    scores = torch.tensor([[4.0, 0, 1], [0, 1, 0]], dtype=torch.float64, requires_grad=True)
    torch.log_softmax(torch.tensor(weights) @ scores, dim=0)[label].backward()
    expected = scores.grad / max(scores.grad.norm(), 0.7)
    # With this sensitivity, a plain product with the integer total would overflow.
    votes = total([np.tile(weights, (200, 1))], [label] * 200, scores.detach().numpy(), 2**32)
    assert votes / 200 / 2**32 == pytest.approx(expected.numpy(), abs=2e-4)

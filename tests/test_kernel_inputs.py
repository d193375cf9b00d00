"""Inputs that would make a Numba kernel access memory out of bounds are rejected."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from fedkd.models.compiled import hash_ngrams

from fedkd.errors import DataError
from fedkd.models.table import EmbeddingTable
from fedkd.topics.metrics.windows import count_windows
from fedkd.transport.compiled import pad_marginals, total_compiled
from fedkd.transport.kernel import gibbs_kernel
from fedkd.transport.sinkhorn import solve

COST = 1 - torch.eye(4)


@pytest.mark.parametrize("epsilon", [0.1, 1e-4], ids=["shared-kernel", "stabilized"])
@pytest.mark.parametrize(
    ("a", "b"), [((2, 40), (2, 40)), ((2, 4), (2, 3)), ((2, 4), (5, 4)), ((0, 4), (2, 4))]
)
def test_sinkhorn_rejects_mismatched_marginals(a, b, epsilon):
    with pytest.raises(ValueError, match="shape"):
        solve(torch.ones(a), torch.ones(b), gibbs_kernel(COST, epsilon))


def test_padding_rejects_wrong_number_of_classes():
    with pytest.raises(ValueError, match="targets"):
        pad_marginals(torch.ones(2, 3, 40), gibbs_kernel(COST, 0.1))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("a", torch.ones(2, 40)),
        ("targets", torch.ones(2, 3, 4)),
        ("weights", torch.ones(1, 3)),
        ("rows", torch.tensor([0])),
        ("rows", torch.tensor([0, 2])),
        ("rows", torch.tensor([0, -1])),
    ],
)
def test_batched_transport_loss_rejects_inconsistent_inputs(name, value):
    inputs = {
        "a": torch.ones(2, 4),
        "targets": torch.ones(2, 3, 16),
        "weights": torch.ones(2, 3),
        "rows": torch.arange(2),
    } | {name: value}
    with pytest.raises(ValueError, match=f"`{name}`"):
        total_compiled(**inputs, gibbs=gibbs_kernel(COST, 0.1), iterations=5, tolerance=1e-3)


@pytest.mark.parametrize(
    ("name", "value"),
    [("columns", [0, 5]), ("values", [1.0]), ("begins", [0, 3]), ("label", [0]), ("label", [0, 3])],
)
def test_sparse_gradient_rejects_inconsistent_inputs(name, value):
    inputs = {"columns": [0, 4], "values": [1.0, 1.0], "begins": [0, 1], "label": [0, 2]}
    *bags, label = map(torch.tensor, (inputs | {name: value}).values())
    with pytest.raises(ValueError, match=f"`{name}`"):
        EmbeddingTable(5, 3).learn_labels(tuple(bags), label)


def test_ngram_hashing_rejects_word_counts_beyond_the_buffer():
    with pytest.raises(ValueError, match="sizes"):
        hash_ngrams(np.frombuffer(b"two words ", np.uint8), np.array([3]), 16)


def test_cooccurrence_counting_rejects_duplicate_vocabulary():
    with pytest.raises(DataError):
        count_windows(["a b"], ["a", "a", "b"], 2)

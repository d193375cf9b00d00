"""Inputs that would make a Numba kernel access memory out of bounds are rejected."""

import pytest
import torch

from fedkd.errors import ArgumentError, DataError
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.topics.metrics.coherence import count_cooccurrences
from fedkd.transport._kernels.sinkhorn import pad_marginals, total_cost_compiled
from fedkd.transport.kernel import gibbs_kernel
from fedkd.transport.sinkhorn import solve
from tests.errors import raises

COST = 1 - torch.eye(4)


@pytest.mark.parametrize("epsilon", [0.1, 1e-4], ids=["shared-kernel", "stabilized"])
@pytest.mark.parametrize(
    ("a", "b"), [((2, 40), (2, 40)), ((2, 4), (2, 3)), ((2, 4), (5, 4)), ((0, 4), (2, 4))]
)
def test_sinkhorn_rejects_mismatched_marginals(a, b, epsilon):
    with raises(ArgumentError, key="b" if a[1] == len(COST) else "a"):
        solve(torch.ones(a), torch.ones(b), gibbs_kernel(COST, epsilon))


def test_padding_sinkhorn_marginals_rejects_wrong_number_of_classes():
    with raises(ArgumentError, key="targets"):
        pad_marginals(torch.ones(2, 3, 40), gibbs_kernel(COST, 0.1))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("a", torch.ones(2, 40)),
        ("targets", torch.ones(2, 3, 4)),
        ("weights", torch.ones(1, 3)),
        ("indices", torch.tensor([0])),
        ("indices", torch.tensor([0, 2])),
        ("indices", torch.tensor([0, -1])),
    ],
)
def test_batched_transport_loss_rejects_inconsistent_inputs(name, value):
    inputs = {
        "a": torch.ones(2, 4),
        "targets": torch.ones(2, 3, 16),
        "weights": torch.ones(2, 3),
        "indices": torch.arange(2),
    } | {name: value}
    with raises(ArgumentError, key=name):
        total_cost_compiled(**inputs, gibbs=gibbs_kernel(COST, 0.1), iterations=5, tolerance=1e-3)


@pytest.mark.parametrize("name", ["columns", "offsets"])
def test_sparse_update_rejects_indices_modified_after_the_forward_pass(name):
    inputs = {"columns": torch.tensor([0, 4]), "offsets": torch.tensor([0, 1])}
    table = SparseEmbeddingBag(5, 3)
    table.sum_bags(**inputs, values=torch.ones(2)).sum().backward()
    inputs[name][-1] = 5
    with raises(ArgumentError, key=name):
        table.sgd_step(0.1, weight_decay=0.0)


def test_cooccurrence_counting_rejects_duplicate_vocabulary():
    with raises(DataError, key="vocabulary"):
        count_cooccurrences(["a b"], ["a", "a", "b"], 2)

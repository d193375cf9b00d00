"""Tests of the optimizer and of sparse embedding updates."""

import numpy as np
import pytest
import torch
from scipy import sparse
from torch import nn

import fedkd
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.training.optimizer import Optimizer


def test_annealing_matches_torch_cosine_schedule():
    networks = []
    for _ in range(2):
        torch.manual_seed(0)
        networks.append(nn.Sequential(nn.Linear(5, 4), nn.ReLU(), nn.Linear(4, 3)))
        networks[-1][0].bias.requires_grad_(False)
    ours = Optimizer(networks[0], 0.01, 0.1)
    reference = torch.optim.AdamW(networks[1].parameters(), lr=0.01, weight_decay=0.1, fused=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(reference, 20)
    rows = torch.randn(20, 8, 5)
    for step, batch in enumerate(rows, start=1):
        for network, optimizer in zip(networks, (ours, reference), strict=True):
            optimizer.zero_grad()
            network(batch).square().mean().backward()
            optimizer.step()
        ours.cosine_anneal(step, 20)
        schedule.step()
    for actual, expected in zip(*(network.parameters() for network in networks), strict=True):
        torch.testing.assert_close(actual, expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    "arrange",
    [
        lambda weight: weight[:, :1],
        lambda weight: weight.transpose(0, 1),
        lambda weight: weight.contiguous(memory_format=torch.channels_last),
    ],
    ids=["sliced", "transposed", "channels last"],
)
def test_update_does_not_depend_on_the_memory_layout(arrange):
    weight = nn.Parameter(arrange(torch.randn(4, 3, 3, 3)))
    expected = nn.Parameter(weight.detach().clone(memory_format=torch.contiguous_format))
    ours = Optimizer(nn.ParameterList([weight]), 0.01, 0.1)
    reference = torch.optim.AdamW([expected], lr=0.01, weight_decay=0.1)
    for gradient in torch.randn(3, *weight.shape):  # DP-SGD also assigns contiguous gradients.
        weight.grad = gradient.clone()
        expected.grad = gradient.clone()
        ours.step()
        reference.step()
    torch.testing.assert_close(weight, expected, rtol=0, atol=1e-6)


class Bag(nn.Module):
    def __init__(self, is_sparse):
        super().__init__()
        self.table = nn.EmbeddingBag(6, 4, sparse=is_sparse)
        self.output = nn.Linear(4, 2)

    def forward(self, ids):
        return self.output(self.table(ids.long()))


def test_sparse_embeddings_train_like_dense_ones():
    ids = np.random.default_rng(0).integers(0, 6, (60, 3))
    probs = np.eye(2)[ids[:, 0] % 2]
    tables = []
    for is_sparse in (False, True):
        torch.manual_seed(0)
        module = Bag(is_sparse)
        initial = module.table.weight.detach().clone()
        student = fedkd.distill([probs], ids, module, epochs=2, progress=False)
        tables.append(student.module_.table.weight)
    assert not torch.allclose(tables[1], initial)
    torch.testing.assert_close(*tables)


def bags(count: int, columns: int) -> tuple[torch.Tensor, tuple[torch.Tensor, ...]]:
    """Return random unit-norm inputs as a dense matrix and as (indices, weights, offsets)."""
    rng = np.random.default_rng(0)
    matrix = rng.random((count, columns)) * (rng.random((count, columns)) < 0.3)
    matrix /= np.maximum(np.linalg.norm(matrix, axis=1, keepdims=True), 1e-9)
    rows = sparse.csr_array(matrix.astype(np.float32))
    parts = (rows.indices.astype(np.int32), rows.data, rows.indptr[:-1].astype(np.int32))
    return torch.from_numpy(rows.toarray()), tuple(map(torch.from_numpy, parts))


def trained_table(
    parts: tuple[torch.Tensor, ...], scale: float = 1, columns: int = 12
) -> SparseEmbeddingBag:
    table, target = SparseEmbeddingBag(columns, 3), torch.eye(3)[torch.arange(len(parts[2])) % 3]
    for _ in range(5):
        (scale * (table.sum_bags(*parts) - target).square().sum()).backward()
        with torch.no_grad():
            table.sgd_step(0.1, weight_decay=0.0)
    return table


def test_sparse_sgd_matches_dense_sgd_and_skips_unused_embeddings():
    matrix, parts = bags(6, 12)
    weight, bias = torch.zeros(12, 3), torch.zeros(3)
    squares = []
    for _ in range(5):
        gradient = 2 * (matrix @ weight + bias - torch.eye(3)[torch.arange(6) % 3])
        squares.append(gradient.square().sum())
        rate = 0.1 / torch.stack(squares).mean().sqrt()
        weight = weight - rate * matrix.T @ gradient
        bias = bias - 0.01 * rate * gradient.sum(dim=0)
    table = trained_table(parts, columns=15)
    torch.testing.assert_close(table.weight[:12], weight)
    torch.testing.assert_close(table.bias.data, bias)
    assert not table.weight[12:].any()


def test_sparse_sgd_is_invariant_to_loss_scale():
    _, parts = bags(6, 12)
    assert torch.equal(trained_table(parts).weight, trained_table(parts, scale=64).weight)


def test_weight_decay_applies_to_all_embeddings():
    _, parts = bags(6, 12)
    tables = []
    for decay in (0.0, 0.25):
        table = SparseEmbeddingBag(15, 3)
        table.weight.fill_(1.0)
        table.sum_bags(*parts).sum().backward()
        with torch.no_grad():
            table.sgd_step(0.1, decay)
        tables.append(table.weight)
    torch.testing.assert_close(tables[1], tables[0] - 0.25)

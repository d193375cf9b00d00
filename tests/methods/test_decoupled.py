"""Gradient and numerical stability of the decoupled LELP loss."""

from __future__ import annotations

import torch

from fedkd.methods.decoupled import SubclassTargets, decoupled_loss

ROWS, BATCH, LABELS = 30, 9, 3


def setting(heads: int, subclasses: int, dtype: torch.dtype = torch.float64):
    draw = torch.Generator().manual_seed(heads * 10 + subclasses)
    shape = (heads, LABELS, subclasses)
    outputs = 5 * torch.randn(BATCH, *shape, generator=draw, dtype=dtype)
    soft = torch.rand(ROWS, LABELS, generator=draw).softmax(dim=1)
    fine = torch.rand(ROWS, *shape, generator=draw)
    fine[::4, 0] = 0.0  # a teacher that gave nothing for a row
    rows = torch.randint(ROWS, (BATCH,), generator=draw)
    targets = SubclassTargets(probs=soft, soft_probs=soft, subclasses=fine, weight=0.7)
    return outputs.requires_grad_(), targets, rows


def test_the_gradient_is_that_of_finite_differences():
    outputs, targets, rows = setting(2, 3)
    assert torch.autograd.gradcheck(
        lambda x: decoupled_loss(x, targets, rows, 3.0), outputs, eps=1e-6, atol=1e-8
    )


def test_decoupled_loss_takes_float32_any_memory_layout_and_huge_outputs():
    outputs, targets, rows = setting(2, 5, torch.float32)
    turned = outputs.detach().permute(3, 2, 1, 0).contiguous().permute(3, 2, 1, 0)
    found = decoupled_loss(turned, targets, rows, 3.0)
    assert found.dtype == torch.float32
    torch.testing.assert_close(found, decoupled_loss(outputs, targets, rows, 3.0))
    huge = decoupled_loss(outputs.double() * 1e4, targets, rows, 3.0)
    assert torch.isfinite(huge)

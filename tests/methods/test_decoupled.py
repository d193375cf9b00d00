"""Gradient and numerical stability of the decoupled LELP loss."""

from __future__ import annotations

import torch

from fedkd.methods.decoupled import SubclassTargets, decoupled_loss

NUM_SAMPLES, BATCH, NUM_CLASSES = 30, 9, 3


def make_inputs(heads: int, subclasses: int, dtype: torch.dtype = torch.float64):
    rng = torch.Generator().manual_seed(heads * 10 + subclasses)
    shape = (heads, NUM_CLASSES, subclasses)
    outputs = 5 * torch.randn(BATCH, *shape, generator=rng, dtype=dtype)
    soft = torch.rand(NUM_SAMPLES, NUM_CLASSES, generator=rng).softmax(dim=1)
    fine = torch.rand(NUM_SAMPLES, *shape, generator=rng)
    fine[::4, 0] = 0.0  # missing predictions of one teacher
    indices = torch.randint(NUM_SAMPLES, (BATCH,), generator=rng)
    targets = SubclassTargets(probs=soft, soft_probs=soft, subclasses=fine, weight=0.7)
    return outputs.requires_grad_(), targets, indices


def test_decoupled_loss_gradient_matches_finite_differences():
    outputs, targets, indices = make_inputs(2, 3)
    assert torch.autograd.gradcheck(
        lambda x: decoupled_loss(x, targets, indices, 3.0), outputs, eps=1e-6, atol=1e-8
    )


def test_decoupled_loss_handles_float32_non_contiguous_and_large_logits():
    outputs, targets, indices = make_inputs(2, 5, torch.float32)
    strided = outputs.detach().permute(3, 2, 1, 0).contiguous().permute(3, 2, 1, 0)
    result = decoupled_loss(strided, targets, indices, 3.0)
    assert result.dtype == torch.float32
    torch.testing.assert_close(result, decoupled_loss(outputs, targets, indices, 3.0))
    huge = decoupled_loss(outputs.double() * 1e4, targets, indices, 3.0)
    assert torch.isfinite(huge)

"""Gradient and numerical stability of the joint LELP loss."""

from functools import partial

import torch

from fedkd.losses.lelp import joint_cross_entropy


def make_inputs(dtype: torch.dtype):
    rng = torch.Generator().manual_seed(0)
    logits = 5 * torch.randn(9, 2, 3, 5, generator=rng, dtype=dtype)
    q = torch.rand(logits.shape, generator=rng, dtype=dtype)
    q[::4, 0] = 0.0  # missing predictions of one teacher
    return logits, partial(joint_cross_entropy, q=q, temperature=3.0)


def test_lelp_joint_loss_gradient_matches_finite_differences():
    logits, loss = make_inputs(torch.float64)
    assert torch.autograd.gradcheck(loss, logits.requires_grad_(), eps=1e-6, atol=1e-7)


def test_lelp_loss_handles_float32_non_contiguous_and_large_logits():
    logits, loss = make_inputs(torch.float32)
    result = loss(logits.permute(3, 2, 1, 0).contiguous().permute(3, 2, 1, 0))
    assert result.dtype == torch.float32
    torch.testing.assert_close(result, loss(logits))
    assert loss(logits * 1e4).isfinite().all()

"""Tests of the teacher's training losses in subclass distillation."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from fedkd.models.training.subclass_distillation import (
    subclass_auxiliary_loss,
    subclass_training_loss,
)
from torch.nn import functional as F

from fedkd.models.output_layout import OutputLayout

RNG = torch.Generator().manual_seed(0)


def random_logits(num_samples: int, count: int) -> torch.Tensor:
    return torch.randn(num_samples, count, generator=RNG, dtype=torch.float64)


def test_within_class_diversity_loss_is_zero_for_identical_logits_and_negative_for_diverse():
    assert subclass_auxiliary_loss(random_logits(1, 6).repeat(9, 1)).item() == pytest.approx(
        0, abs=1e-9
    )
    one_hot = torch.eye(10, dtype=torch.float64)
    assert (
        subclass_auxiliary_loss(one_hot).item()
        < subclass_auxiliary_loss(random_logits(10, 10)).item()
        < 0
    )
    # Standardized one-hot logits ẑ have entries 3 and −1/3, so ẑ_i·ẑ_j / 10 is 1 or −1/9.
    expected = np.log(np.exp(1) + 9 * np.exp(-1 / 9)) - 1 - np.log(10)
    assert subclass_auxiliary_loss(one_hot).item() == pytest.approx(expected, abs=1e-9)


def test_subclass_distillation_auxiliary_loss_is_invariant_to_logit_scale_and_shift():
    values = random_logits(8, 6)
    assert subclass_auxiliary_loss(3 * values + 2).item() == pytest.approx(
        subclass_auxiliary_loss(values).item(), abs=1e-9
    )


def test_subclass_distillation_teacher_loss_is_class_cross_entropy_plus_diversity_loss():
    values, label = random_logits(8, 6).requires_grad_(), np.arange(8) % 2
    actual = subclass_training_loss(label, OutputLayout(1, 3))(values, torch.arange(8))
    sums = F.softmax(values, dim=1).reshape(8, 2, 3).sum(dim=2)
    expected = F.nll_loss(sums.log(), torch.from_numpy(label)) + subclass_auxiliary_loss(values)
    assert actual.item() == pytest.approx(expected.item(), abs=1e-9)
    assert torch.autograd.gradcheck(subclass_auxiliary_loss, values, atol=1e-6)

"""What a teacher with subclasses is trained on."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from fedkd.models.subclass_head import OutputLayout
from fedkd.training.subclass_distillation import subclass_auxiliary_loss, subclass_training_loss

DRAW = torch.Generator().manual_seed(0)


def outputs(rows: int, count: int) -> torch.Tensor:
    return torch.randn(rows, count, generator=DRAW, dtype=torch.float64)


def test_rows_alike_score_nothing_and_rows_apart_less():
    assert subclass_auxiliary_loss(outputs(1, 6).repeat(9, 1)).item() == pytest.approx(0, abs=1e-9)
    ten = torch.eye(10, dtype=torch.float64)
    assert subclass_auxiliary_loss(ten).item() < subclass_auxiliary_loss(outputs(10, 10)).item() < 0
    # ẑ of one-hot rows: 3 and −1/3, so that ẑ_i·ẑ_j / 10 is 1 or −1/9.
    wanted = np.log(np.exp(1) + 9 * np.exp(-1 / 9)) - 1 - np.log(10)
    assert subclass_auxiliary_loss(ten).item() == pytest.approx(wanted, abs=1e-9)


def test_scale_and_shift_of_a_row_do_not_matter():
    values = outputs(8, 6)
    assert subclass_auxiliary_loss(3 * values + 2).item() == pytest.approx(
        subclass_auxiliary_loss(values).item(), abs=1e-9
    )


def test_the_labels_are_learned_as_sums_of_subclasses():
    values, label = outputs(8, 6).requires_grad_(), np.arange(8) % 2
    found = subclass_training_loss(label, OutputLayout(1, 3))(values, torch.arange(8))
    sums = F.softmax(values, dim=1).reshape(8, 2, 3).sum(dim=2)
    wanted = F.nll_loss(sums.log(), torch.from_numpy(label)) + subclass_auxiliary_loss(values)
    assert found.item() == pytest.approx(wanted.item(), abs=1e-9)
    assert torch.autograd.gradcheck(subclass_auxiliary_loss, values, atol=1e-6)

"""What a teacher learns by where cross-entropy with its labels is not it: other losses, weights."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import ModelError, expected
from fedkd.models.base import TrainableModel
from fedkd.training.trainer import LossFunction, hard_label_loss


def supervised_loss(label: Int64Array, model: TrainableModel, cost: Float64Array) -> LossFunction:
    """Return the loss of a teacher, the mean over a batch.

    Cross-entropy, or the cost of moving its answer p to the label y. All of p moves to one place,
    so that needs no solver: W(p, y) = Σ_c p_c C(c, y).

    With ``balance_classes`` a row weighs n / (labels × rows of its label), so that labels weigh
    alike.

    Args:
        label: of the whole set, (rows,).
        model: says which loss, and whether labels weigh alike.
        cost: C, (labels, labels); only the cost of transport reads it.

    Raises:
        ModelError: rows without a label, or no ground cost.
    """
    plain = hard_label_loss(label)
    if model.loss == "cross-entropy" and not model.balance_classes:
        return plain
    if model.loss == "transport" and not cost.size:
        remedy = "labels.geometry = 'ordinal', and laying out the client anew"
        raise ModelError(expected("ground cost", None, "be known to this client", remedy))
    truth, counts = torch.from_numpy(label), np.bincount(label)
    weights = np.ones(len(label))
    if model.balance_classes:
        weights = len(label) / (np.count_nonzero(counts) * counts[label])
    row_weights = torch.from_numpy(weights.astype(np.float32))
    costs = torch.from_numpy(cost.astype(np.float32))

    def loss(logits: Tensor, indices: Tensor) -> Tensor:
        due, device = truth[indices].to(logits.device), logits.device
        if model.loss == "transport":
            each = (torch.softmax(logits, dim=1) * costs.T.to(device)[due]).sum(dim=1)
        else:
            each = F.cross_entropy(logits, due, reduction="none")
        return (each * row_weights[indices].to(device)).mean()

    return loss

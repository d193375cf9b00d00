"""Supervised teacher losses: cross-entropy or optimal transport, with optional class weights."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import ModelError
from fedkd.models.base import TrainableModel
from fedkd.training.trainer import LossFunction, hard_label_loss


def supervised_loss(label: Int64Array, model: TrainableModel, cost: Float64Array) -> LossFunction:
    """Build the loss function for training a teacher on labeled data.

    The transport loss from a prediction p to a label y has the closed form Σ_c p_c C(c, y). With
    ``balance_classes``, each sample has weight num_samples / (num_classes * class_count).

    Args:
        label: Labels of the full dataset, shape (num_samples,).
        model: Configuration that provides ``loss`` and ``balance_classes``.
        cost: Ground cost C for the transport loss, shape (num_classes, num_classes).

    Raises:
        ModelError: If a sample is unlabeled or the transport loss has no ground cost.
    """
    cross_entropy = hard_label_loss(label)
    if model.loss == "cross-entropy" and not model.balance_classes:
        return cross_entropy
    if model.loss == "transport" and not cost.size:
        raise ModelError(
            "The transport loss needs a ground cost between classes, but this client has none.",
            code="missing_ground_cost",
            hint="Set `labels.geometry`, for example to 'ordinal', and prepare the client again.",
        )
    y_true, counts = torch.from_numpy(label), np.bincount(label)
    weights = np.ones(len(label))
    if model.balance_classes:
        weights = len(label) / (np.count_nonzero(counts) * counts[label])
    sample_weights = torch.from_numpy(weights.astype(np.float32))
    costs = torch.from_numpy(cost.astype(np.float32))

    def loss(logits: Tensor, indices: Tensor) -> Tensor:
        targets, device = y_true[indices].to(logits.device), logits.device
        if model.loss == "transport":
            losses = (torch.softmax(logits, dim=1) * costs.T.to(device)[targets]).sum(dim=1)
        else:
            losses = F.cross_entropy(logits, targets, reduction="none")
        return (losses * sample_weights[indices].to(device)).mean()

    return loss

"""The loss with which a teacher learns from its client's labels."""

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor

from fedkd._utils.arrays import Int64Array
from fedkd.models.base import TrainableModel
from fedkd.models.featurized import take_rows
from fedkd.models.training.trainer import LossFunction, hard_label_loss


def teacher_loss(model: TrainableModel, label: Int64Array, cost: ArrayLike) -> LossFunction:
    """Build the loss that a teacher's ``loss`` setting selects.

    The ``transport`` loss is the sum of the cross-entropy and the optimal transport cost to the
    label, as in the code of KNOT (Bhardwaj et al., 2022). All mass must move to the label y, so the
    cost of a prediction p is Σ_c p_c C(y, c) and needs no solver.

    Args:
        model: The teacher's settings.
        label: Class indices of the dataset, shape (num_samples,).
        cost: Ground cost C, shape (num_classes, num_classes). Only ``transport`` uses it.

    Raises:
        ModelError: If a sample is unlabeled.
    """
    cross_entropy = hard_label_loss(label)
    if model.loss == "cross-entropy":
        return cross_entropy
    y_true = torch.from_numpy(label.astype(np.int64))
    cost_by_label = torch.tensor(np.asarray(cost, np.float32))

    def loss(logits: Tensor, indices: Tensor) -> Tensor:
        costs = cost_by_label[take_rows(y_true, indices)].to(logits)
        return (logits.softmax(dim=1) * costs).sum(dim=1).mean() + cross_entropy(logits, indices)

    return loss

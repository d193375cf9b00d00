"""The optimizer of all models: AdamW, and gradient descent for the tables of bags of words."""

from __future__ import annotations

import math

import torch
from torch import nn

from fedkd.models.bow.sparse_layer import SparseEmbeddingBag

EMBEDDING_LR_SCALE = 100.0


class Optimizer:
    """Moves the weights of a module against their gradients.

    Args:
        module: what is trained, but for its frozen parameters.
        learning_rate: step size of AdamW; a table of width w moves by 100 √w times as much.
        weight_decay: share of the step size by which weights shrink at each step.
    """

    def __init__(self, module: nn.Module, learning_rate: float, weight_decay: float) -> None:
        self._first_rate = self._learning_rate = learning_rate
        self._weight_decay = weight_decay
        self._tables = [
            child for child in module.modules() if isinstance(child, SparseEmbeddingBag)
        ]
        for table in self._tables:
            table.reset_state()
        self._parameters = [p for p in module.parameters() if p.requires_grad]
        # A parameter group may be empty, as it is for a linear bag of words; a plain list may not.
        self._adamw = torch.optim.AdamW(
            [{"params": self._parameters}], learning_rate, weight_decay=weight_decay, fused=True
        )

    def zero_grad(self) -> None:
        """Forget the gradients of the last batch."""
        self._adamw.zero_grad()

    @torch.no_grad()
    def step(self) -> None:
        """Move every weight that has a gradient."""
        for table in self._tables:
            rate = EMBEDDING_LR_SCALE * self._learning_rate * math.sqrt(table.weight.shape[1])
            table.sgd_step(rate, self._learning_rate * self._weight_decay)
        if self._parameters:
            self._adamw.param_groups[0]["lr"] = self._learning_rate
            self._adamw.step()

    def cosine_anneal(self, step: int, steps: int) -> None:
        """Lower the step size after ``step`` of ``steps``: half a cosine, which ends at 0."""
        now, before = (1 + math.cos(math.pi * done / steps) for done in (step, step - 1))
        self._learning_rate *= now / before

    def scale_lr(self, scale: float) -> None:
        """Take steps of a share of the first step size."""
        self._learning_rate = self._first_rate * scale

    def clip_grad_norm(self, max_norm: float) -> None:
        """Shorten the gradient to this Euclidean norm where it is longer; tables have none here."""
        nn.utils.clip_grad_norm_(self._parameters, max_norm)

"""A personalized blend of a user's modules, as a PyTorch module."""

import math
from typing import Any

import torch
from torch import Tensor

from fedkd.models.personalization.blend import MIN_PROBABILITY, Blend


class BlendedModule(torch.nn.Module):
    """:meth:`Blend.apply` on the logits of a user's modules, ``student`` and perhaps ``own``."""

    def __init__(self, student: torch.nn.Module, own: torch.nn.Module | None, blend: Blend) -> None:
        super().__init__()
        self.student = student
        self.own = own
        self.blend = blend

    def forward(self, batch: Any) -> Tensor:
        """Return the site's logits, shape (batch_size, num_classes)."""
        logits = log_probs(self.student(batch))
        logits = logits + logits.new_tensor(self.blend.intercept)
        if self.own is not None:
            logits = logits.lerp(
                self._complete(log_probs(self.own(batch)), logits), self.blend.weight
            )
        return logits / (self.blend.temperature or 1.0)

    def _complete(self, own: Tensor, student: Tensor) -> Tensor:
        is_own = torch.ones(own.shape[1], dtype=torch.bool, device=own.device)
        is_own[list(self.blend.new_classes)] = False
        shift = student[:, is_own].logsumexp(dim=1) - own[:, is_own].logsumexp(dim=1)
        return torch.where(is_own, own + shift[:, None], student)


def log_probs(output: Any) -> Tensor:
    """Return the bounded log probabilities that a blend mixes, shape (batch_size, num_classes)."""
    logits: Tensor = getattr(output, "logits", output)
    return logits.log_softmax(dim=1).clamp(min=math.log(MIN_PROBABILITY))

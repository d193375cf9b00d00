"""The last layer of a classifier with subclasses, as a PyTorch module."""

from typing import Any

import torch
from torch import Tensor

from fedkd.models.output_layout import OutputLayout


class ClassLogits(torch.nn.Module):
    """A layer that merges the outputs for pseudo-subclasses."""

    def __init__(self, layout: OutputLayout) -> None:
        super().__init__()
        self.layout = layout

    def forward(self, outputs: Any) -> Tensor:
        """Return logits, shape (batch_size, num_classes)."""
        return self.layout.class_logits(getattr(outputs, "logits", outputs))

"""A method that reads a statistic. Select it with ``[[method]] name = "smoothed"``.

A method cannot make clients release anything, so the scenario must also load
``count_statistic.py``, and list its statistic. The field ``smoothing`` becomes a scenario key.
"""

from typing import Literal

import numpy as np
import torch

from fedkd.aggregation.means import mixture
from fedkd.methods.base import Method, Requirements, Targets


class Smoothed(Method):
    """Smooth the teachers' mean toward the class frequencies, and minimize the Brier score."""

    name: Literal["smoothed"] = "smoothed"
    smoothing: float = 0.1

    @property
    def requirements(self):
        """Ask for the statistic, and for only the mean, which allows secure aggregation."""
        return Requirements(predictions="mean", statistics=("class_counts",))

    def build_targets(self, predictions, space):
        """Return the smoothed soft labels."""
        counts = predictions.statistics["class_counts"]["counts"]
        counts = np.maximum(counts, 1)  # DP noise can make a count negative.
        mean = mixture(predictions, self.weights)
        probs = (1 - self.smoothing) * mean + self.smoothing * counts / counts.sum()
        return Targets(torch.tensor(probs, dtype=torch.float32))

    def loss(self, logits, targets, indices):
        """Return the Brier score of a batch, whose targets ``indices`` selects."""
        return (logits.softmax(dim=1) - targets.probs[indices]).square().sum(dim=1).mean()

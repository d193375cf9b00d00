"""Federated distillation in your own Flower app, using only Flower's public API.

Nodes send predictions instead of weights or gradients, but these can reveal as much. This package
has no differential privacy or secure aggregation.
"""

from fedkd.flower.follow_ups import reply_to_follow_up
from fedkd.flower.node import AnchoredNode
from fedkd.flower.replies import reply_with_predictions
from fedkd.flower.statistics import reply_with_statistics
from fedkd.flower.strategy import DistillationStrategy
from fedkd.flower.synthetic import sample_transfer_set

__all__ = [
    "AnchoredNode",
    "DistillationStrategy",
    "reply_to_follow_up",
    "reply_with_predictions",
    "reply_with_statistics",
    "sample_transfer_set",
]

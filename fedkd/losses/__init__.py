"""Distillation losses for any PyTorch training loop.

Classes are on the last axis. Targets may be tensors or arrays; they are detached and moved to the
device of the logits. Half precision is computed and returned in float32, also under autocast.
Values are not checked with ``validate_args=False``, ``torch.compile`` or ``torch.func``.

Start at :mod:`.kd`, the standard loss. :mod:`.knot`, :mod:`.lelp` and :mod:`.topics` each implement
one paper.
"""

from typing import TYPE_CHECKING

import lazy_loader

from fedkd.transport.ground_cost import cost_matrix

if TYPE_CHECKING:
    from fedkd.losses.kd import KDLoss, kd_loss
    from fedkd.losses.knot import KnotLoss, knot_loss
    from fedkd.losses.lelp import LELPLoss, SubclassProjection, lelp_loss
    from fedkd.losses.topics import TopicDistillationLoss, gaussian_w2, topic_distillation_loss

__all__ = [
    "KDLoss",
    "KnotLoss",
    "LELPLoss",
    "SubclassProjection",
    "TopicDistillationLoss",
    "cost_matrix",
    "gaussian_w2",
    "kd_loss",
    "knot_loss",
    "lelp_loss",
    "topic_distillation_loss",
]
__getattr__, __dir__, _ = lazy_loader.attach(
    __name__,
    submod_attrs={
        "kd": ["KDLoss", "kd_loss"],
        "knot": ["KnotLoss", "knot_loss"],
        "lelp": ["LELPLoss", "SubclassProjection", "lelp_loss"],
        "topics": ["TopicDistillationLoss", "gaussian_w2", "topic_distillation_loss"],
    },
)

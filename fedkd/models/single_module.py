"""A classifier with subclasses, or a personalized blend, as one PyTorch module.

fedkd predicts without these. They are for a user's own code, and for export.
"""

import copy
import math
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from fedkd.calibration import Calibration
from fedkd.models.base import Classifier
from fedkd.models.head import output_layer
from fedkd.models.hf.classifier import TransformerClassifier
from fedkd.models.modules.model import FactoryClassifier
from fedkd.models.output_calibration import fold_calibration
from fedkd.models.output_layout import OutputLayout
from fedkd.models.personalization.blend import MIN_PROBABILITY, Blend
from fedkd.models.personalization.classifier import PersonalizedClassifier
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.wrappers import unwrap


class ClassLogits(torch.nn.Module):
    """A layer that merges the outputs for pseudo-subclasses."""

    def __init__(self, layout: OutputLayout) -> None:
        super().__init__()
        self.layout = layout

    def forward(self, outputs: Any) -> Tensor:
        """Return logits, shape (batch_size, num_classes)."""
        return self.layout.class_logits(getattr(outputs, "logits", outputs))


def class_module(classifier: Classifier) -> torch.nn.Module:
    """Return a classifier's module, followed by :class:`ClassLogits` if it has subclasses."""
    if isinstance(classifier, MarginalizedClassifier):
        return torch.nn.Sequential(classifier.module, ClassLogits(classifier.layout)).eval()
    return classifier.module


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


def as_module(blended: PersonalizedClassifier) -> torch.nn.Module | None:
    """Return a blend as one module, if it has only a user's modules with the same inputs."""
    student = unwrap(blended.student)
    own = unwrap(blended.own or blended.student)
    if not (isinstance(student, FactoryClassifier) and isinstance(own, FactoryClassifier)):
        return None
    if own.format != student.format:
        return None
    if not blended.blend.intercept:
        return class_module(blended.student)
    own_module = None if blended.own is None else class_module(blended.own)
    return BlendedModule(class_module(blended.student), own_module, blended.blend).eval()


def as_transformer(blended: PersonalizedClassifier) -> Classifier | None:
    """Return a blend as one transformer, which is saved as an ordinary checkpoint.

    Returns:
        The student with the intercept and temperature in its output layer, or the site's own
        model if it has all the weight and all the classes. None for other blends, and for an
        intercept on a head without a bias, such as GPT-2's.
    """
    blend = blended.blend
    is_own = blend.weight == 1 and not blend.new_classes
    model = blended.own if is_own else blended.student
    if (blended.own is not None and not is_own) or not isinstance(model, TransformerClassifier):
        return None
    head = output_layer(model.module)
    if head is None or (head.bias is None and not is_own):
        return None
    shared = {id(p): p for p in set(model.module.parameters()) - set(head.parameters())}
    model = replace(model, module=copy.deepcopy(model.module, shared))
    intercept = Calibration(intercepts=() if is_own else blend.intercept)
    return fold_calibration(model, intercept.then(Calibration(blend.temperature or 1.0)))

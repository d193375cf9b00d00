"""A classifier with subclasses, or a personalized blend, as one PyTorch module.

fedkd predicts without these. They are for a user's own code, and for export.
"""

import copy
from dataclasses import replace

import torch

from fedkd.calibration import Calibration
from fedkd.models.base import Classifier
from fedkd.models.class_logits import ClassLogits
from fedkd.models.head import output_layer
from fedkd.models.hf.classifier import TransformerClassifier
from fedkd.models.modules.model import FactoryClassifier
from fedkd.models.output_calibration import fold_calibration
from fedkd.models.personalization.blended_module import BlendedModule
from fedkd.models.personalization.classifier import PersonalizedClassifier
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.wrappers import unwrap


def class_module(classifier: Classifier) -> torch.nn.Module:
    """Return a classifier's module, followed by :class:`ClassLogits` if it has subclasses."""
    if isinstance(classifier, MarginalizedClassifier):
        return torch.nn.Sequential(classifier.module, ClassLogits(classifier.layout)).eval()
    return classifier.module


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

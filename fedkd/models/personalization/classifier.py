"""A personalized student as one classifier, which is saved and loaded like any other."""

import copy
import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from fedkd._utils.arrays import Int64Array
from fedkd.calibration import Calibration
from fedkd.models.base import Classifier
from fedkd.models.featurized import VectorInputs
from fedkd.models.hardware import unwrap
from fedkd.models.head import output_layer
from fedkd.models.hf.classifier import TransformerClassifier
from fedkd.models.modules.model import FactoryClassifier
from fedkd.models.output_calibration import fold_calibration
from fedkd.models.personalization.blend import MIN_PROBABILITY, Blend
from fedkd.models.serialization import read_metadata, save_classifier
from fedkd.models.subclass_head import class_module
from fedkd.models.training.trainer import predict_proba

KIND = "personalized"
_STUDENT_DIR = "student"
_OWN_DIR = "own"
BLEND_FILE = "personalization.json"


class BlendedModule(torch.nn.Module):
    """:meth:`Blend.apply` on the logits of a user's modules, ``student`` and perhaps ``own``."""

    def __init__(self, student: torch.nn.Module, own: torch.nn.Module | None, blend: Blend) -> None:
        super().__init__()
        self.student = student
        self.own = own
        self.blend = blend

    def forward(self, batch: Any) -> torch.Tensor:
        """Return the site's logits, shape (batch_size, num_classes)."""
        logits = log_probs(self.student(batch))
        logits = logits + logits.new_tensor(self.blend.intercept)
        if self.own is not None:
            logits = logits.lerp(
                self._complete(log_probs(self.own(batch)), logits), self.blend.weight
            )
        return logits / (self.blend.temperature or 1.0)

    def _complete(self, own: torch.Tensor, student: torch.Tensor) -> torch.Tensor:
        is_own = torch.ones(own.shape[1], dtype=torch.bool, device=own.device)
        is_own[list(self.blend.new_classes)] = False
        shift = student[:, is_own].logsumexp(dim=1) - own[:, is_own].logsumexp(dim=1)
        return torch.where(is_own, own + shift[:, None], student)


def log_probs(output: Any) -> torch.Tensor:
    """Return the bounded log probabilities that a blend mixes, shape (batch_size, num_classes)."""
    logits: torch.Tensor = getattr(output, "logits", output)
    return logits.log_softmax(dim=1).clamp(min=math.log(MIN_PROBABILITY))


@dataclass(frozen=True)
class PersonalizedClassifier:
    """The blend of a student and a site's own model, which is None if it has no weight."""

    student: Classifier
    own: Classifier | None
    blend: Blend
    module: torch.nn.Module = field(default_factory=torch.nn.Identity)

    @property
    def num_classes(self) -> int:
        """Number of output logits."""
        return self.student.num_classes

    def featurize(self, samples: Sequence[Any], /) -> VectorInputs:
        """Run both models, each with its own preprocessing, and return the blend's logits."""
        own = None if self.own is None else predict_proba(self.own, samples)
        probs = self.blend.apply(predict_proba(self.student, samples), own)
        return VectorInputs(np.log(probs.clip(min=np.finfo(float).tiny)).astype(np.float32))

    def logits(self, inputs: VectorInputs, indices: Int64Array) -> torch.Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        return torch.from_numpy(inputs.values[indices])

    def as_module(self) -> torch.nn.Module | None:
        """Return the blend as one module, if it has only a user's modules with the same inputs."""
        student = unwrap(self.student)
        own = unwrap(self.own or self.student)
        if not (isinstance(student, FactoryClassifier) and isinstance(own, FactoryClassifier)):
            return None
        if own.format != student.format:
            return None
        if not self.blend.intercept:
            return class_module(self.student)
        own_module = None if self.own is None else class_module(self.own)
        return BlendedModule(class_module(self.student), own_module, self.blend).eval()

    def as_transformer(self) -> Classifier | None:
        """Return the blend as one transformer, which is saved as an ordinary checkpoint.

        Returns:
            The student with the intercept and temperature in its output layer, or the site's own
            model if it has all the weight and all the classes. None for other blends, and for an
            intercept on a head without a bias, such as GPT-2's.
        """
        blend = self.blend
        is_own = blend.weight == 1 and not blend.new_classes
        model = self.own if is_own else self.student
        if (self.own is not None and not is_own) or not isinstance(model, TransformerClassifier):
            return None
        head = output_layer(model.module)
        if head is None or (head.bias is None and not is_own):
            return None
        shared = {id(p): p for p in set(model.module.parameters()) - set(head.parameters())}
        model = replace(model, module=copy.deepcopy(model.module, shared))
        intercept = Calibration(intercepts=() if is_own else blend.intercept)
        return fold_calibration(model, intercept.then(Calibration(blend.temperature or 1.0)))

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the blend, and both models in subdirectories."""
        self.student.save(folder / _STUDENT_DIR, class_names)
        if self.own is not None:
            self.own.save(folder / _OWN_DIR, class_names)
        save_classifier(self, folder, class_names, KIND, None, **asdict(self.blend))

    @classmethod
    def load(cls, folder: Path, load_part: Callable[[Path], Classifier]) -> PersonalizedClassifier:
        """Load the blend, and its models with ``load_part``."""
        values = read_metadata(folder).values
        blend = Blend(
            tuple(values["intercept"]),
            values["weight"],
            values["num_samples"],
            values["temperature"],
            tuple(values["new_classes"]),
        )
        own = load_part(folder / _OWN_DIR) if blend.weight else None
        return cls(load_part(folder / _STUDENT_DIR), own, blend)

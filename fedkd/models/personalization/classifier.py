"""A personalized student as one classifier, which is saved and loaded like any other."""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd.models.base import Classifier
from fedkd.models.featurized import VectorInputs
from fedkd.models.personalization.blend import Blend
from fedkd.models.serialization import read_metadata, save_classifier
from fedkd.models.training.prediction import needs_torch, predict_proba
from fedkd.models.upgrade import pickled_classes

if TYPE_CHECKING:
    from torch import Tensor, nn

KIND = "personalized"
_STUDENT_DIR = "student"
_OWN_DIR = "own"
BLEND_FILE = "personalization.json"


@dataclass(frozen=True)
class PersonalizedClassifier:
    """The blend of a student and a site's own model, which is None if it has no weight."""

    student: Classifier
    own: Classifier | None
    blend: Blend

    @property
    def module(self) -> nn.Module:
        """A module without parameters, since the features are already the logits."""
        from torch import nn  # noqa: PLC0415  # slow import

        return nn.Identity()

    @property
    def needs_torch(self) -> bool:
        """Whether either model predicts with PyTorch."""
        return any(needs_torch(part) for part in (self.student, self.own) if part is not None)

    @property
    def num_classes(self) -> int:
        """Number of output logits."""
        return self.student.num_classes

    def featurize(self, samples: Sequence[Any], /) -> VectorInputs:
        """Run both models, each with its own preprocessing, and return the blend's logits."""
        own = None if self.own is None else predict_proba(self.own, samples)
        probs = self.blend.apply(predict_proba(self.student, samples), own)
        return VectorInputs(np.log(probs.clip(min=np.finfo(float).tiny)).astype(np.float32))

    def array_logits(self, inputs: VectorInputs, indices: Int64Array) -> Float32Array:
        """Return :meth:`logits` as an array, shape (batch_size, num_classes)."""
        return inputs.values[indices]

    def logits(self, inputs: VectorInputs, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        return inputs.batch(indices)["vectors"]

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


if not TYPE_CHECKING:
    __getattr__ = pickled_classes("fedkd.models.personalization.blended_module", "BlendedModule")

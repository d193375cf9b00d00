"""A run's copy of its parent, which reads the new run's samples."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Self

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.aggregation.ensemble import AddedTeacher, smooth_probs
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import Classifier
from fedkd.models.determinism import single_thread
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.fitting import StudentSetup
from fedkd.pipeline.student import MAX_VERIFIED_SAMPLES
from fedkd.students.parent.columns import conform
from fedkd.students.parent.experience import Experience
from fedkd.students.parent.start import inherit_weights

# In total variation. Another scaling of the inputs moves a start less, and other inputs far more.
MAX_START_DISTANCE = 0.25


@dataclass(frozen=True)
class Parent:
    """A run's earlier student.

    Attributes:
        run: The new run, which has a copy of it.
        student: The earlier student.
        class_names: The new run's classes, which include all of the parent's.
    """

    run: RunDirectory
    student: TrainedClassifier
    class_names: Sequence[str]

    @classmethod
    def load(cls, run: RunDirectory, class_names: Sequence[str]) -> Self | None:
        """Load the parent of a run, if it has one."""
        if not run.parent_student.is_dir():
            return None
        return cls(run, TrainedClassifier.load(run.parent_student, run.cache.root), class_names)

    @cached_property
    def classes(self) -> Int64Array:
        """The new index of each of the parent's classes, shape (num_old_classes,)."""
        return np.array([self.class_names.index(name) for name in self.student.class_names])

    @property
    def lacks_classes(self) -> bool:
        """Whether the new run adds classes."""
        return len(self.classes) < len(self.class_names)

    @property
    def positive(self) -> int:
        """The new index of the parent's positive class."""
        return int(self.classes[self.student.rule.positive])

    @single_thread()
    def predict(self, samples: Inputs) -> Float64Array:
        """Return the probabilities of its own classes, shape (num_samples, num_old_classes)."""
        return predict_proba(self.student.model, conform(samples, self.student.spec))

    def as_teacher(self, samples: Inputs, default_size: float) -> AddedTeacher:
        """Return its predictions among the new run's classes, weighted by its samples if known."""
        probs = np.zeros((len(samples), len(self.class_names)))
        probs[:, self.classes] = self.predict(samples)
        saved = Experience.load(self.run.parent_student)
        size = sum(saved.effective.values()) if saved else default_size
        has_class = np.isin(np.arange(probs.shape[1]), self.classes)
        return AddedTeacher("parent", probs, size, classes=has_class)

    @single_thread()
    def warm_start(self, setup: StudentSetup, queries: Inputs) -> Classifier | None:
        """Return a new student with the parent's weights, if they mean about the same there."""
        if setup.init_from is not None or not setup.model.uses_gradients:
            return None
        is_table = isinstance(queries, TableRows)
        if self.lacks_classes and is_table and self.run.parent_samples.is_file():
            return None  # A new network learns them sooner, and the rest from the parent's samples.
        student = inherit_weights(self.student.model, setup, self.classes)
        if student is None:
            return None
        samples = queries[:MAX_VERIFIED_SAMPLES]
        probs = smooth_probs(predict_proba(student, samples)[:, self.classes])
        distance = np.abs(probs - self.predict(samples)).sum(axis=1).mean() / 2
        return student if distance < MAX_START_DISTANCE else None

"""The models that a node builds from its own settings, and the students that it loads into them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

import torch
from flwr.app import ConfigRecord
from torch import nn

from fedkd._utils.arrays import Float64Array
from fedkd._utils.compression import decompress
from fedkd.data.types.spec import InputSpec
from fedkd.distillation.inputs import default_columns, read_inputs
from fedkd.distillation.students import ModuleClassifier, ModuleConfig, RawInputs, parse_student
from fedkd.errors import ArgumentError, ReleaseError
from fedkd.models import Classifier, TrainableModel
from fedkd.models.base import EstimatorModel
from fedkd.models.classifier import load_classifier
from fedkd.models.determinism import single_thread
from fedkd.models.safe_load import (
    check_architecture,
    load_untrusted_weights,
    read_untrusted_weights,
)
from fedkd.models.tabular.estimator import SklearnStudent
from fedkd.models.training.trainer import fit, hard_label_loss, predict_proba
from fedkd.pipeline.local_data import LocalData

# A trained student may have twice the precision of a new one, and a larger vocabulary.
MAX_EXTRA_BYTES = 2**29


@dataclass(frozen=True)
class LocalModels:
    """A node's student and teacher for one transfer set.

    Attributes:
        student: The student's settings.
        teacher: The teacher's.
        queries: The transfer set, as these models read it.
        spec: Its input type and columns.
        class_names: Class names, in index order.
    """

    student: TrainableModel
    teacher: TrainableModel | EstimatorModel
    queries: Any
    spec: InputSpec
    class_names: Sequence[str]

    @classmethod
    def parse(
        cls, student: Any, teacher: Any, samples: Any, columns: list[str], classes: Sequence[str]
    ) -> Self:
        """Read a node's arguments as the strategy reads its own.

        Args:
            student: A built-in model type, a module or a dict of settings.
            teacher: A built-in model type or its settings, or None for the student's.
            samples: The transfer set.
            columns: Its input columns.
            classes: Class names, in index order.
        """
        if is_module(teacher) or (is_module(student) and teacher is not None):
            message = "$key requires a built-in teacher and student. A module is its own teacher."
            raise ArgumentError(message, key="teacher")
        if is_module(student):
            samples = read_inputs(samples, columns, "transfer")
        settings, queries, spec = parse_student(student, samples, columns)
        own: TrainableModel | EstimatorModel = settings
        if teacher is not None:
            own = parse_student(teacher, samples, columns)[0]
        if isinstance(own, SklearnStudent):
            own = own.estimator
            if not own.can_anchor:
                message = "The $key $value has no regressor with which to correct the student."
                raise ArgumentError(message, key="teacher", value=own.estimator)
        queries = RawInputs(queries) if is_module(student) else queries
        return cls(settings, own, queries, spec, classes)

    def read_private(self, inputs: Any, input_column: str | Sequence[str]) -> Any:
        """Convert private samples to the form of ``queries``."""
        spec = self.spec
        if list(spec.columns) == ["text"]:  # The transfer set names no columns.
            spec = replace(spec, columns=default_columns(inputs, input_column))
        if isinstance(self.student, ModuleConfig):
            return RawInputs(read_inputs(inputs, spec.columns, "inputs"))
        return spec.read(inputs, "inputs")

    @single_thread()
    def load_student(self, record: ConfigRecord) -> Classifier:
        """Build the student, and load the weights of an untrusted request into it.

        Raises:
            ReleaseError: If the server's student has another architecture, or invalid weights.
        """
        weights = record.get("weights")
        if not isinstance(weights, bytes):
            raise ReleaseError("The request has no $key.", key="weights")
        student = self._build(self.student, self.queries, seed=0)
        if isinstance(student, ModuleClassifier):
            own_bytes = sum(tensor.nbytes for tensor in student.weights.values())
            weights = _decompress_weights(weights, own_bytes)
            student.load_weights(read_untrusted_weights(weights, student.weights))
            return student
        with TemporaryDirectory() as name:
            folder = Path(name)
            student.save(folder, self.class_names)
            check_architecture(folder, record.get("structure"))
            own_bytes = sum(file.stat().st_size for file in folder.rglob("*.safetensors"))
            weights = _decompress_weights(weights, own_bytes)
            load_untrusted_weights(folder, weights, self.student.vocab_weight_names)
            return load_classifier(folder)

    @single_thread()
    @torch.enable_grad()
    def predict_independently(self, data: LocalData, seed: int) -> Float64Array:
        """Train a teacher from scratch; return its probabilities, (num_samples, num_classes)."""
        inputs = data.training_inputs(self.teacher)
        if isinstance(self.teacher, EstimatorModel):
            labels, num_classes = data.training_labels, len(self.class_names)
            fitted = self.teacher.fit(inputs, labels, num_classes, public=self.queries, seed=seed)
            return predict_proba(fitted, self.queries)
        settings = self.teacher.for_client(len(inputs), len(self.class_names))
        teacher = self._build(settings, inputs, seed)
        loss = hard_label_loss(data.training_labels)
        fit(teacher, inputs, loss, settings, seed=seed, groups=data.training_groups)
        return predict_proba(teacher, self.queries)

    def _build(self, settings: TrainableModel, fit_inputs: Any, seed: int) -> Classifier:
        num_classes = len(self.class_names)
        if isinstance(settings, ModuleConfig):
            return ModuleClassifier(num_classes, deepcopy(settings.model))
        return settings.build(
            num_classes, seed=seed, public_inputs=self.queries, fit_inputs=fit_inputs
        )


def is_module(student: Any) -> bool:
    """Return whether a ``student`` argument is a user's module, or a dict of settings with one."""
    return isinstance(student.get("model") if isinstance(student, Mapping) else student, nn.Module)


def _decompress_weights(data: bytes, own_bytes: int) -> bytes:
    """Decompress a student, within a limit set by the size of the node's own untrained one."""
    return decompress(data, 2 * own_bytes + MAX_EXTRA_BYTES, "weights")

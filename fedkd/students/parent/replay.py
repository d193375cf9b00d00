"""Append replayed samples to a student's training set, after the queries."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace

import numpy as np

from fedkd._utils.arrays import Float64Array, GenericArray, Int64Array
from fedkd.data.types import to_inputs
from fedkd.data.types.base import Inputs
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.students.student_trainer import StudentTrainer


@dataclass(frozen=True)
class _PaddedPredictions(TeacherPredictions):
    """Soft labels that end with replayed samples, which no client's teacher has seen.

    Attributes:
        follow_ups: The name under which the teachers have answered each follow-up, by its own.
    """

    follow_ups: Mapping[str, str] = field(default_factory=dict, kw_only=True)

    def follow_up(self, teacher_index: int, name: str) -> GenericArray:
        """Return a teacher's response, with uniform subclasses or no embedding for replay."""
        response = super().follow_up(teacher_index, self.follow_ups.get(name, name))
        widths = [(0, self.num_samples - len(response))] + [(0, 0)] * (response.ndim - 1)
        return np.pad(
            response,
            widths,
            constant_values=1 / response.shape[2] if response.ndim == 3 else np.nan,
        )


@dataclass(frozen=True)
class Replay:
    """Samples with the child's inputs, which follow the queries in its training set."""

    samples: Inputs

    def extend_trainer(self, trainer: StudentTrainer) -> StudentTrainer:
        """Return a trainer whose transfer set ends with these samples."""
        if not len(self.samples):
            return trainer
        queries = to_inputs(trainer.transfer)
        fit_inputs = to_inputs(queries if trainer.fit_inputs is None else trainer.fit_inputs)
        if not queries.schema:  # Clients rebuild any other preprocessing from the queries alone.
            fit_inputs = fit_inputs.concat([self.samples])
        transfer = queries.concat([self.samples])
        return replace(
            trainer, transfer=transfer, fit_inputs=fit_inputs, num_replayed=len(self.samples)
        )

    def extend_targets(
        self,
        view: TeacherPredictions,
        probs: Float64Array,
        follow_ups: Mapping[str, str] | None = None,
    ) -> TeacherPredictions:
        """Give a view the soft labels of the queries and then these samples, (count, classes)."""
        if len(self.samples):
            values = {item.name: getattr(view, item.name) for item in fields(view)}
            view = _PaddedPredictions(**values, follow_ups=follow_ups or {})
            view = replace(
                view, num_samples=len(probs), num_augmented=0, odds=None, class_scales=None
            )
        return view.with_soft_labels(probs.astype(np.float32))

    def extend_rows(self, rows: Int64Array | None, num_queries: int) -> Int64Array | None:
        """Add these samples to a round's ``rows`` of the queries, shape (count,)."""
        if rows is None:
            return None
        return np.concatenate([rows, num_queries + np.arange(len(self.samples))])

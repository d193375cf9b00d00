"""Serve the steps that see only the client's teacher. The gate adds any noise to their releases."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from flwr.app import RecordDict

from fedkd._utils.arrays import Float64Array, GenericArray
from fedkd.data.types.base import Inputs
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import metrics_content
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases.replies import Evaluation
from fedkd.federation.releases.steps import Outputs, Scalars, TeacherProbabilities
from fedkd.federation.schedule import Step, built_in
from fedkd.models.base import Classifier

from ..client import Client
from ..inputs import input_hash, load_input
from ..outputs import is_masked, release_chunk, requested_rows
from ..public_sets import public_fingerprint
from .client import ClassifierClient
from .secure_aggregation import mask_probabilities


def serve_teacher_step(
    teacher: ClassifierClient, step: Step, fields: Fields
) -> Release | RecordDict:
    """Take a step that the gate has authorized, and return its release or a chunk of it.

    Raises:
        ReleaseError: If the request is for other samples than the step, an input is missing, or a
            release would not be masked although the job has secure aggregation.
    """
    release = step.release
    if isinstance(release, Scalars):
        if step.compute is not built_in:
            return metrics_content(_compute(teacher, step))
        is_evaluation = release.declared is Evaluation
        return metrics_content(teacher.evaluate() if is_evaluation else teacher.train())
    public_id = str(fields["transfer_id"])
    if isinstance(release, TeacherProbabilities):
        rows = requested_rows(fields, release.rows)
        _check_teachers_round(teacher.client, step, fields)
        if is_masked(teacher.client.config.secure_aggregation, step, fields):
            return mask_probabilities(teacher, release.public_set, rows, fields)
        return teacher.release_predictions(release.public_set, rows, public_id)
    assert isinstance(release, Outputs), "the schedule allows no other release of a teacher"
    if step.compute is built_in:
        return teacher.release_bias(public_id)
    teacher.client.check_public_set("transfer", public_id)
    return release_chunk(teacher.client, release, fields, lambda: _compute(teacher, step))


def _check_teachers_round(client: Client, step: Step, fields: Fields) -> None:
    """Refuse a later round's new queries, which the server could ask again of each new teacher."""
    own = client.schedule.by_name[step.name].get(client.round)
    if own and own.release and client.schedule.teacher_changes:
        requested_rows(fields, own.release.rows)


def _compute(teacher: ClassifierClient, step: Step) -> dict[str, Any]:
    client = teacher.client
    queries_id = public_fingerprint(client.folder, client.config, "transfer")
    digest = step.digest(lambda slot: input_hash(client, slot), queries_id, 0)
    inputs = {name: load_input(client, slot) for name, slot in step.inputs.items()}
    return dict(step.compute(_TeacherView(teacher, step, digest), **inputs) or {})


@dataclass(frozen=True)
class _TeacherView:
    """Implements :class:`fedkd.federation.teachers.Teacher`, which documents it."""

    _teacher: ClassifierClient
    _step: Step
    _digest: str

    @property
    def name(self) -> str:
        return self._teacher.client.config.name

    @property
    def seed(self) -> int:
        return self._teacher.client.config.seed

    @property
    def queries(self) -> Inputs:
        return self._teacher.client.public_inputs("transfer")

    def probabilities(self) -> GenericArray:
        return self._teacher.transfer_probabilities()

    def outputs(self, key: str, compute: Callable[[Classifier], Float64Array]) -> GenericArray:
        return self._teacher.outputs(key, compute)

    def learn(self, samples: Sequence[Any], soft_labels: Float64Array) -> None:
        if not self._step.keeps_state:
            raise ReleaseError("To change the teacher, a step must set $key.", key="keeps_state")
        self._teacher.learn(samples, soft_labels.astype(np.float32), self._digest)

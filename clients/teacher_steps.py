"""Serve the steps that see only the client's teacher, as in one-shot KNOT or co-distillation.

The function of a step with ``on_teacher`` gets a view of the teacher instead of the private
samples. The teacher is trained under the policy's privacy mechanism, so with DP-SGD its outputs are
post-processing. Noise on predictions, as with PATE, is added afterward by
:meth:`clients.gate.Gate.apply_mechanism`.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal

import numpy as np
from flwr.app import RecordDict

from fedkd._utils.arrays import Float32Array, Float64Array, GenericArray
from fedkd._utils.files import write_array
from fedkd.algorithms import ALGORITHMS, check_stateless
from fedkd.cache.keys import digest
from fedkd.data.types.base import Inputs
from fedkd.errors import DataError, ReleaseError
from fedkd.federation import teacher_functions
from fedkd.federation.protocol.encoding import probability_dtype
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import metrics_content
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases.predictions import Probabilities
from fedkd.federation.releases.replies import Evaluation
from fedkd.federation.releases.steps import Outputs, Scalars, TeacherProbabilities
from fedkd.federation.step import Step
from fedkd.models import is_pretrained
from fedkd.models.base import Classifier

from .client import Client
from .public_sets import public_fingerprint
from .received_inputs import input_hash, load_input
from .release_parts import is_masked, release_chunk, requested_rows
from .state import step_dir
from .teachers.classifier_client import ClassifierClient
from .teachers.masked_predictions import mask_probabilities
from .teachers.pretrained import hidden_layers_error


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
        return metrics_content(_compute(teacher, step))
    public_id = str(fields["transfer_id"])
    if isinstance(release, TeacherProbabilities):
        rows = requested_rows(fields, release.rows)
        _check_teachers_round(teacher.client, step, fields)
        compute = partial(_probabilities, teacher, step)
        teacher = replace(teacher, step_outputs={release.public_set: compute})
        if is_masked(teacher.client.config.secure_aggregation, step, fields):
            return mask_probabilities(teacher, release.public_set, rows, fields)
        return teacher.release_predictions(release.public_set, rows, public_id)
    assert isinstance(release, Outputs), "the schedule allows no other release of a teacher"
    teacher.client.check_public_set("transfer", public_id)
    return release_chunk(teacher.client, release, fields, lambda: _compute(teacher, step))


def _check_teachers_round(client: Client, step: Step, fields: Fields) -> None:
    """Refuse queries outside those of the round in which the current teacher was trained.

    The server could otherwise ask every round's teacher for a later round's queries, and get more
    predictions than the schedule lists.
    """
    own = client.schedule.by_name[step.name].get(client.round)
    if own and own.release and client.schedule.teacher_changes:
        requested_rows(fields, own.release.rows)


def _compute(teacher: ClassifierClient, step: Step) -> dict[str, Any]:
    """Call the step's function with the teacher and its inputs, and return its outputs."""
    assert step.compute is not None, "the schedule requires it"
    for slot in step.inputs.values():
        input_hash(teacher.client, slot)  # It raises if the input has not arrived.
    with ExitStack() as scope:
        slots = step.inputs.items()
        inputs = {name: load_input(teacher.client, slot, scope) for name, slot in slots}
        outputs = dict(step.compute(_TeacherView(teacher, step), **inputs) or {})
    check_stateless(teacher.client.config)
    return outputs


def _probabilities(teacher: ClassifierClient, step: Step) -> GenericArray:
    """Return a step's probabilities for a whole public set, shape (num_samples, num_classes).

    All chunks and retries must come from the same values. If one mask covered two different values,
    the server could subtract the uploads to remove it. The teacher caches its own probabilities,
    and the result of an algorithm's custom function is stored here.

    Raises:
        DataError: If an algorithm's function fails, or returns anything else.
    """
    if teacher_functions.is_teacher_function(step.function):
        return np.asarray(_compute(teacher, step)["probs"])
    client = teacher.client
    shape = teacher.probabilities().shape
    file = step_dir(client, step) / f"{client.teacher_hash}.npy"
    if not file.is_file():
        try:
            dtype = probability_dtype(client.config.encoding)
            probs = np.asarray(_compute(teacher, step)["probs"], dtype)
            if probs.shape != shape:
                message = f"$key must have the shape {shape}, not $value."
                raise ReleaseError(message, key="probs", value=probs.shape)
            Probabilities().check_values({"probs": probs})
        except Exception as error:  # A deployed client does not disclose a `DataError`.
            message = f"The step $value failed: {error!r}."
            raise DataError(message, value=step.name, code="step_failed") from error
        write_array(file, probs)
    return np.asarray(np.load(file, mmap_mode="r", allow_pickle=False))


@dataclass
class _TeacherView:
    """The teacher as a step's function sees it, without the private samples.

    :class:`fedkd.federation.teacher_interface.Teacher` documents the members.
    """

    _teacher: ClassifierClient
    _step: Step
    _has_learned: bool = False

    @property
    def name(self) -> str:
        return self._teacher.client.config.name

    @property
    def seed(self) -> int:
        return self._teacher.client.config.seed

    @property
    def queries(self) -> Inputs:
        return self._teacher.client.public_inputs("transfer")

    def fit(self) -> Mapping[str, float]:
        metrics = self._latest.train()
        client = self._teacher.client
        if client.policy.protected_unit:  # DP does not cover the exact size or the epochs.
            return {"num_samples": client.num_teacher_samples or 0}
        return metrics

    def probabilities(self, public_set: Literal["transfer", "test"] = "transfer") -> GenericArray:
        return self._latest.probabilities(public_set)

    def bias(self) -> Float32Array:
        return self._latest.bias()

    def evaluate(self) -> Mapping[str, float]:
        release = self._step.release
        if not (isinstance(release, Scalars) and release.declared is Evaluation):
            message = "The step $value may not read private test data through $key."
            raise ReleaseError(message, key="evaluate", value=self._step.name)
        return self._latest.evaluate()

    def outputs(self, key: str, compute: Callable[[Classifier], Float64Array]) -> GenericArray:
        if self._step.has_own_entry:  # Runs share a cache, and another algorithm may use this key.
            if is_pretrained(self._teacher.client.config.teacher.model):  # It has no `Classifier`.
                raise hidden_layers_error(self._teacher.client)
            job = self._teacher.client.config.algorithm
            assert job is not None
            key = digest([key, ALGORITHMS.parse(job.settings, "algorithm"), self._inputs_digest()])
        return self._latest.outputs(key, compute)

    def learn(self, samples: Sequence[Any], soft_labels: Float64Array) -> None:
        if not self._step.keeps_state:
            raise ReleaseError("To change the teacher, a step must set $key.", key="keeps_state")
        if self._has_learned:
            raise ReleaseError("A step can only call $key once.", key="learn")
        self._has_learned = True
        self._teacher.learn(samples, soft_labels.astype(np.float32), self._inputs_digest())

    @property
    def _latest(self) -> ClassifierClient:
        """The last teacher that is trained. Before ``learn``, that is an earlier round's."""
        client = self._teacher.client
        if not self._step.changes_teacher:
            return self._teacher
        return replace(self._teacher, client=client.at_round(client.round))

    def _inputs_digest(self) -> str:
        client = self._teacher.client
        queries_id = public_fingerprint(client.folder, client.config, "transfer")
        return self._step.digest(partial(input_hash, client), queries_id, 0)

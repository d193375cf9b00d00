"""Check a downloaded student, which the untrusted coordinator wrote, before a client keeps it.

No check reads private data. The loaders run no code from the files, and refuse sizes that the
weights do not have.
"""

from __future__ import annotations

import unicodedata
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from safetensors.torch import load_file

from fedkd._utils.disk import is_disk_error
from fedkd._utils.files import read_json, write_json
from fedkd._utils.user_code import short_name
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.app.tasks.classification.label_spaces import declared_positive
from fedkd.app.tasks.task_type import task_from_student
from fedkd.calibration import Calibration
from fedkd.calibration.decisions import RULE_FILE
from fedkd.data.types.spec import InputSpec
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.job import PublicData
from fedkd.models import parse_model
from fedkd.models.hf.encoder import MODULES_DIR
from fedkd.models.modules.model import ModuleModel
from fedkd.models.serialization import METADATA_FILE, README_FILE
from fedkd.topics.model.settings import resolve_student


@dataclass(frozen=True)
class ApprovedJob:
    """The settings of a job that a client approved, and the public data of its first seed."""

    scenario: AnyScenario
    public: PublicData


def check_student(folder: Path, job: ApprovedJob | None) -> None:
    """Raise :class:`ReleaseError` unless a directory holds a complete student.

    Args:
        folder: The downloaded files.
        job: What the student must match, or None if the client was not part of its job.
    """
    try:
        _check_files(folder)
        if job:
            _adopt_approved_model(folder, job.scenario)
        student = task_from_student(folder).load_student(folder)
        if isinstance(student, TrainedClassifier):
            _check_records(folder, student)
            if job:
                _check_task(student, job)
    except Exception as error:  # Crafted files can make a loader raise anything.
        if isinstance(error, ReleaseError) or is_disk_error(error):
            raise
        message = "The student cannot be loaded: $value"
        raise ReleaseError(message, value=str(error), code="invalid_student") from error


def _check_files(folder: Path) -> None:
    card = (folder / README_FILE).read_text(encoding="utf-8")
    if any(unicodedata.category(char) == "Cc" for char in set(card) - set("\n\t")):
        raise ReleaseError("$key contains control characters.", key=README_FILE)
    for file in folder.rglob(METADATA_FILE):
        if "own_estimator" in read_json(file):  # Loading one does not check its arrays.
            raise ReleaseError("$key names an estimator that only a teacher can be.", key=file.name)
    for file in folder.rglob("*.safetensors"):
        for name, tensor in load_file(file).items():
            if tensor.is_floating_point() and not tensor.isfinite().all():
                message = "The tensor $key contains NaN or infinity."
                raise ReleaseError(message, key=name, code="not_finite")


def _adopt_approved_model(folder: Path, scenario: AnyScenario) -> None:
    """Check the model type, and point any frozen base model at the client's approved copy."""
    file = folder / METADATA_FILE
    metadata = read_json(file)
    if isinstance(scenario, Scenario):
        model = parse_model(scenario.student, "student")
        kind = model.model
        name = dict(model).get("name")
        if isinstance(model, ModuleModel):
            _require("factory", short_name(metadata["factory"]), short_name(model.factory))
    else:
        kind = "topics"
        name = resolve_student(scenario.plan.topics).encoder
    _require("kind", metadata["kind"], kind)
    if metadata.get("encoder", MODULES_DIR) != MODULES_DIR and isinstance(name, str):
        metadata["encoder"] = name
    if kind == "backbone" and "name" in metadata["settings"]:
        metadata["settings"]["name"] = name
    if metadata != read_json(file):
        write_json(file, metadata)


def _check_records(folder: Path, student: TrainedClassifier) -> None:
    """Check that the decision rule, calibration and bins fit the number of classes."""
    if not (folder / RULE_FILE).is_file():  # The default could have the other positive class.
        raise ReleaseError("The student lacks $key.", key=RULE_FILE)
    size = len(student.classes_)
    rule = student.rule
    for key, values, shape in (
        ("class_weights", rule.class_weights, (size,)),
        ("cost", rule.cost, (size, size)),
        ("intercepts", Calibration.load(folder).intercepts or None, (size,)),
        ("bins", student.bins.values if student.bins else None, (size,)),
    ):
        if values is not None and not (np.shape(values) == shape and np.isfinite(values).all()):
            raise ReleaseError(f"The student's $key must be finite, of shape {shape}.", key=key)
    rule.decide(np.full((1, size), 1 / size))


def _check_task(student: TrainedClassifier, job: ApprovedJob) -> None:
    """Check that the student reads the job's inputs, and that its outputs mean what was agreed."""
    assert isinstance(job.scenario, Scenario), "the model type was checked"
    labels = job.scenario.plan.labels
    spec = InputSpec.of(job.public.transfer)
    _require("class_names", student.class_names, job.public.class_names)
    _require("labels", dict(student.labels.original), dict(labels.original))
    _require("input_type", student.spec.input_type, spec.input_type)
    if spec.columns:
        _require("columns", list(student.spec.columns), list(spec.columns))
    positive = declared_positive(labels, student.class_names)
    if positive is not None:
        _require("positive", student.rule.positive, positive)


def _require(key: str, received: object, approved: object) -> None:
    if received != approved:
        message = "The student has $key = $value, unlike the approved job."
        raise ReleaseError(message, key=key, value=received, code="unapproved_student")

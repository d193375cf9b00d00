"""Check a downloaded student, which the untrusted coordinator wrote, before a client keeps it.

No check reads private data. The loaders run no code from the files, and refuse sizes that the
weights do not have.

A student must have the approved job's architecture, settings, schema and classes. Nothing verifies
what the coordinator has fitted or written: weights, scaling, vocabularies, a tokenizer's settings
and the model card. For a job that the client has not decided on, a student only has to load.
"""

import json
import unicodedata
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from safetensors.torch import load_file

from fedkd._utils.disk import is_disk_error
from fedkd._utils.files import read_json, write_json
from fedkd._utils.user_code import short_name
from fedkd.app.deploy.students.architecture import (
    check_classifier,
    check_topic_model,
    require_approved,
    topic_encoder,
    unapproved_error,
)
from fedkd.app.run.saved_students import read_student
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.calibration import Calibration
from fedkd.calibration.decisions import RULE_FILE
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import ModelError, ReleaseError
from fedkd.federation.protocol.job import PublicData
from fedkd.methods import METHODS, parse_methods
from fedkd.methods.lelp import LELP
from fedkd.models import parse_model
from fedkd.models.bow.encoder_part import encoder_part
from fedkd.models.hf.encoder import MODULES_DIR
from fedkd.models.hf.hub import pinned_name
from fedkd.models.modules.model import ModuleModel
from fedkd.models.output_layout import OutputLayout
from fedkd.models.safe_load import merge_adapter
from fedkd.models.serialization import (
    COMBINED_KIND,
    HEAD_DIR,
    METADATA_FILE,
    README_FILE,
    read_metadata,
)
from fedkd.models.subclass_head import MarginalizedClassifier, read_layout
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.students.label_spaces import declared_positive
from fedkd.topics.topic_model import load_topic_model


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
        if job:
            _adopt_approved_model(folder, job.scenario)
            _merge_approved_adapter(folder, job)
        _check_files(folder)
        student = read_student(folder)
        if isinstance(student, TrainedClassifier):
            _check_records(folder, student)
            if job:
                _check_task(student, job)
                _check_model(folder, student, job)
        elif job and not isinstance(job.scenario, Scenario):
            check_topic_model(load_topic_model(folder), job.scenario)
    except Exception as error:  # Crafted files can make a loader raise anything.
        if isinstance(error, ReleaseError) or is_disk_error(error):
            raise
        message = "The student cannot be loaded: $value"
        key = error.key if isinstance(error, ModelError) else None
        raise ReleaseError(message, key=key, value=str(error), code="invalid_student") from error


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
    """Check the model type, and base the student on the client's copy of any frozen model."""
    if isinstance(scenario, Scenario):
        model = parse_model(scenario.student, "student")
        kind = model.model
        name = dict(model).get("name")
        if isinstance(model, ModuleModel):
            factory = read_json(folder / METADATA_FILE)["factory"]
            require_approved("factory", short_name(factory), short_name(model.factory))
        if encoder := encoder_part(model):
            require_approved("kind", read_metadata(folder).kind, COMBINED_KIND)
            folder = folder / HEAD_DIR
            kind = encoder.model
            name = encoder.name
    else:
        kind = "topics"
        name = topic_encoder(scenario)
    file = folder / METADATA_FILE
    metadata = read_json(file)
    require_approved("kind", metadata["kind"], kind)
    has_own_copy = kind == "encoder" and metadata.get("encoder") == MODULES_DIR
    if "encoder" in metadata and not has_own_copy and isinstance(name, str):
        metadata["encoder"] = pinned_name(name)
    if kind == "backbone" and "name" in metadata["settings"]:
        metadata["settings"]["name"] = pinned_name(str(name))
    if metadata != read_json(file):
        write_json(file, metadata)


def _merge_approved_adapter(folder: Path, job: ApprovedJob) -> None:
    """Merge a LoRA student into the client's checkpoint, if it has the job's number of outputs.

    Merging builds a head with one output for each name in the metadata, so a long list of names
    could exhaust the client's memory before the classes are compared.
    """
    scenario = job.scenario
    if not (isinstance(scenario, Scenario) and scenario.student.settings.get("lora_rank")):
        return
    num_outputs = len(job.public.class_names)
    if subclasses := read_layout(folder):
        _, layout = subclasses
        if not _starts_from_saved_model(scenario):
            _check_subclasses(layout, scenario)
        num_outputs = layout.num_outputs(num_outputs)
    require_approved("num_outputs", len(read_metadata(folder).class_names), num_outputs)
    merge_adapter(folder, parse_model(scenario.student, "student"))


def _starts_from_saved_model(scenario: Scenario) -> bool:
    """Return whether the student keeps the preprocessing and outputs of the server's own model."""
    server = scenario.server
    return bool(server and server.starts_students and server.model_path)


def _check_records(folder: Path, student: TrainedClassifier) -> None:
    """Check that the decision rule and calibration fit the number of classes."""
    if not (folder / RULE_FILE).is_file():  # The default could have the other positive class.
        raise ReleaseError("The student lacks $key.", key=RULE_FILE)
    size = len(student.classes_)
    intercepts = Calibration.load(folder).intercepts
    if len(intercepts) not in (0, size) or not np.isfinite(intercepts).all():
        raise ReleaseError(f"The student's $key must be {size} finite numbers.", key="intercepts")
    student.rule.decide(np.full((1, size), 1 / size))


def _check_task(student: TrainedClassifier, job: ApprovedJob) -> None:
    """Check that the student reads the job's inputs, and that its outputs mean what was agreed."""
    assert isinstance(job.scenario, Scenario), "the model type was checked"
    labels = job.scenario.plan.labels
    spec = InputSpec.of(job.public.transfer)
    require_approved("class_names", student.class_names, job.public.class_names)
    require_approved("labels", dict(student.labels.original), dict(labels.original))
    require_approved("input_type", student.spec.input_type, spec.input_type)
    if spec.columns:
        require_approved("columns", list(student.spec.columns), list(spec.columns))
    _check_schema(student.spec, spec)
    positive = declared_positive(labels, student.class_names)
    if positive is not None:
        require_approved("positive", student.rule.positive, positive)
    if labels.bins or student.bins:
        edges = student.bins.edges if student.bins else ()
        require_approved("bins", list(edges), list(labels.bins or ()))


def _check_model(folder: Path, student: TrainedClassifier, job: ApprovedJob) -> None:
    """Check the student's architecture, and the schema that its preprocessing reads rows with."""
    scenario = job.scenario
    assert isinstance(scenario, Scenario), "the model type was checked"
    transfer = job.public.transfer
    if not _starts_from_saved_model(scenario):
        if isinstance(student.model, MarginalizedClassifier):
            _check_subclasses(student.model.layout, scenario)
        saved = read_json(folder / METADATA_FILE)
        if isinstance(transfer, TableRows) and "data_schema" in saved:
            _check_schema(TableEncoder.load(saved).spec, student.spec)
    check_classifier(folder, student.model, parse_model(scenario.student, "student"), transfer)


def _check_schema(received: InputSpec, approved: InputSpec) -> None:
    if approved.input_type == "table":  # A sampled transfer set spells out the schema's defaults.
        is_same = to_data_schema(received.schema) == to_data_schema(approved.schema)
    else:
        is_same = received.schema == json.loads(json.dumps(approved.schema))  # Tuples become lists.
    if not is_same:
        message = "The student reads its inputs with another $key than the approved job."
        raise ReleaseError(message, key="schema", code="unapproved_student")


def _check_subclasses(layout: OutputLayout, scenario: Scenario) -> None:
    """Refuse more outputs for pseudo-subclasses than the job's methods train."""
    methods = parse_methods(scenario.method)
    if any(method.name not in METHODS.builtin_paths for method in methods):
        return  # A plugin's method may train any outputs.
    counts = [m.split.subclasses for m in methods if isinstance(m, LELP)]
    if layout.num_subclasses > max(counts, default=0):
        raise unapproved_error("num_subclasses", layout.num_subclasses)
    if layout.num_heads > scenario.clients.count + 1:  # The server can be a teacher too.
        raise unapproved_error("num_heads", layout.num_heads)

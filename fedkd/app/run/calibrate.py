"""Calibrate a saved student on labeled data, with a temperature and intercepts."""

import shutil
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.file_access import check_writable
from fedkd.calibration import Calibration, DecisionRule, fit_class_weights, fit_to_labels
from fedkd.data.bins import Bins
from fedkd.data.class_table import ClassTable
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.labels import LabelSpec
from fedkd.data.split.corpus import load_labeled
from fedkd.data.types.spec import InputSpec
from fedkd.errors import DataError, rescope_error_key
from fedkd.models import saved_classifier
from fedkd.models.determinism import single_thread
from fedkd.models.model_directory import (
    RECORD_FILES,
    is_private_model,
    staged_model,
)
from fedkd.models.output_calibration import apply_calibration
from fedkd.models.serialization import (
    HISTORY_FILE,
    METADATA_FILE,
    save_calibration,
    update_readme,
)
from fedkd.models.standalone import make_standalone
from fedkd.models.subclass_head import MarginalizedClassifier, describe_layout
from fedkd.models.training import trainer

MIN_SAMPLES = 20
_NOTE = """The temperature and intercepts were fitted to {num_samples} samples from {source}.
Accuracy on them is {accuracy:.0%}; mean confidence changed from {confidence_before:.0%} to
{confidence_after:.0%}. Metrics elsewhere on this page were measured before calibration."""


@dataclass(frozen=True)
class CalibrationResult:
    """Accuracy and confidence of a student before and after calibration.

    Attributes:
        num_samples: Size of the calibration set.
        temperature: Fitted temperature that divides the logits.
        accuracy: Accuracy after calibration, estimated by two-fold cross-validation.
        confidence_before: Mean probability of the predicted class before calibration.
        confidence_after: The same after calibration, estimated likewise.
    """

    num_samples: int
    temperature: float
    accuracy: float
    confidence_before: float
    confidence_after: float


def calibrate_student(
    student: Path, source: str, target: Path, text: str | None = None, label: str | None = None
) -> tuple[CalibrationResult, tuple[str, ...]]:
    """Write a calibrated copy of a saved student; return the result and data warnings.

    Args:
        student: Directory of the student. It is not modified.
        source: Labeled data not used in training, in the format of ``data.source``.
        target: A new or empty directory, or that of an earlier calibrated copy, which is replaced.
        text: Name of the text column, or None for the student's.
        label: Name of the label column, or None for the student's. Samples with a missing or
            unknown label are dropped.

    Raises:
        DataError: If there are too few samples or classes, or ``target`` cannot be written.
        ModelError: If the student is corrupted or the calibration cannot be folded into it.
    """
    check_writable(target, is_dir=True)
    overwrite = _is_calibrated(target) and not student.resolve().is_relative_to(target.resolve())
    if target.exists() and any(target.iterdir()) and not overwrite:
        raise DataError(
            "The output directory $value is not empty. Choose another one.",
            key="folder",
            value=str(target),
        )
    names = saved_classifier.load_class_names(student)
    spec = InputSpec.load(student)
    text = text or (spec.columns[0] if spec.input_type == "text" and spec.columns else "text")
    predicted = LabelSpec.load(student)
    label = label or predicted.column
    data = DataConfig(source=source, text_column=text, label_column=label, on_bad_rows="drop")
    if spec.input_type != "text":
        data = data.model_copy(
            update={"input_type": spec.input_type, "input_columns": spec.columns}
        )
    bins = Bins.load(student)
    labels = LabelsConfig(keep=names) if bins is None else LabelsConfig(bins=bins.edges)
    with (
        rescope_error_key("data.source", "DATA"),
        rescope_error_key("data.text_column", "--text"),
        rescope_error_key("data.label_column", "--label"),
    ):
        dataset, warnings = load_labeled(
            source, data, labels, ClassTable.of(names, predicted), spec
        )
    num_classes = len(set(dataset.label))
    if num_classes < 2 or len(dataset) < MIN_SAMPLES:
        message = (
            f"Calibration needs at least {MIN_SAMPLES} samples from two or more of the student's "
            f"classes, but $key has $value from {num_classes}."
        )
        raise DataError(message, key="DATA", value=len(dataset), hint=" ".join(warnings))
    with single_thread():
        model = saved_classifier.load_classifier(student)
        inputs = trainer.as_inputs(model, dataset.inputs)
        probs = trainer.predict_proba(model, inputs)
        fitted = fit_to_labels(probs, dataset.label)
        calibrated = apply_calibration(model, fitted, inputs, probs)
    result = _evaluate(probs, dataset.label, fitted.temperature)
    note = _NOTE.format(source=f"`{Path(source).name}`", **vars(result))
    weights = tuple(fit_class_weights(fitted.apply(probs)).tolist())
    rule = replace(DecisionRule.load(student), class_weights=weights)
    calibration = Calibration.load(student).then(fitted)
    with staged_model(target, private=is_private_model(student)) as staging:
        calibrated.save(staging, names)
        for name in RECORD_FILES:
            if (student / name).is_file():
                shutil.copyfile(student / name, staging / name)
        save_calibration(staging, names, calibration, rule, note)
        if isinstance(calibrated, MarginalizedClassifier):
            update_readme(staging, {"Subclasses": describe_layout(calibrated.layout)}, {})
        make_standalone(staging)
    return result, warnings


def _evaluate(probs: Float64Array, label: Int64Array, temperature: float) -> CalibrationResult:
    halves = np.arange(len(label)) % 2 == 0
    held_out = np.empty_like(probs)
    for half in (halves, ~halves):
        held_out[half] = fit_to_labels(probs[~half], label[~half]).apply(probs[half])
    return CalibrationResult(
        num_samples=len(label),
        temperature=temperature,
        accuracy=float((held_out.argmax(axis=1) == label).mean()),
        confidence_before=float(probs.max(axis=1).mean()),
        confidence_after=float(held_out.max(axis=1).mean()),
    )


def _is_calibrated(folder: Path) -> bool:
    """Return whether a model was written by ``fedkd calibrate`` and may thus be overwritten."""
    is_copy = (folder / METADATA_FILE).is_file() and not (folder / HISTORY_FILE).exists()
    return is_copy and Calibration.load(folder).prior_source == "labels"

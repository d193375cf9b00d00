"""A finished student that its user makes as sure as it is right, by labeled rows of their own."""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import check_writable, read_json_or_none, write_json
from fedkd.data.corpus import load_labeled
from fedkd.errors import DataError, expected, key_called
from fedkd.models import classifier
from fedkd.models.determinism import single_thread
from fedkd.models.serialization import (
    HISTORY_FILE,
    METADATA_FILE,
    RUN_ARTIFACTS,
    WEIGHTS_FILE,
    update_readme,
)
from fedkd.models.subclass_head import LAYOUT_FILE, MarginalizedClassifier, describe_layout
from fedkd.scenario.config import DataConfig, LabelsConfig
from fedkd.training import trainer
from fedkd.training.calibration import calibrate, estimate_temperature, temper

MIN_SAMPLES = 20
_NOTE = """Made as sure as it is right, by {num_samples} labeled rows of {source}: it is right on
{accuracy:.0%} of them, and gave the labels that it chose {confidence_before:.0%} on average.
Now it gives them {confidence_after:.0%}. NLL and ECE elsewhere on this page are from before."""


@dataclass(frozen=True)
class CalibrationResult:
    """How sure a student is of the labels that it chooses, and how often they are right.

    Attributes:
        num_samples: labeled rows that it was measured on.
        temperature: by which its logits are divided now.
        accuracy: share of the rows that it labels rightly.
        confidence_before: mean probability of the labels that it chooses, as it was.
        confidence_after: the same now, each half of the rows at the temperature of the other half.
    """

    num_samples: int
    temperature: float
    accuracy: float
    confidence_before: float
    confidence_after: float


def calibrate_student(
    student: Path, source: str, target: Path, text: str, label: str
) -> CalibrationResult:
    """Write a copy of a saved student that is as sure as it is right.

    Args:
        student: its folder, which stays as it is.
        source: labeled rows that it has not learned, as in ``data.source``.
        target: folder of the copy.
        text: column of the texts.
        label: column of their labels; rows without one, or with others than the student's, are left
            out.

    Raises:
        DataError: there are too few rows, or the copy cannot be written there.
        ModelError: the student's files are damaged, or no temperature fits into its weights.
    """
    check_writable(target, is_dir=True)
    is_older = _is_copy(target) and not student.resolve().is_relative_to(target.resolve())
    if target.exists() and any(target.iterdir()) and not is_older:
        relation = "be new, or hold an older copy"
        raise DataError(expected("folder", str(target), relation, "another name"))
    names = classifier.load_class_names(student)
    data = DataConfig(source=source, text_column=text, label_column=label, on_bad_rows="drop")
    with (
        key_called("data.source", "DATA"),
        key_called("data.text_column", "--text"),
        key_called("data.label_column", "--label"),
    ):
        rows, _ = load_labeled(source, data, LabelsConfig(keep=names), names)
    if len(rows) < MIN_SAMPLES:
        relation = f"be at least {MIN_SAMPLES}, with labels that the student has"
        raise DataError(expected("labeled rows", len(rows), relation, "a larger file"))
    with tempfile.TemporaryDirectory() as folder:
        draft, saved = Path(folder) / "draft", Path(folder) / "saved"
        with single_thread():
            model = classifier.load_classifier(student)
            inputs = trainer.as_inputs(model, rows.text)
            probs = trainer.predict_proba(model, inputs)
            calibrated, temperature = calibrate(model, inputs, rows.label)
            calibrated.save(saved, names)
        shutil.copytree(student, draft, ignore=shutil.ignore_patterns(*RUN_ARTIFACTS))
        for file in saved.iterdir():
            if file.name in (WEIGHTS_FILE, LAYOUT_FILE) or not (draft / file.name).exists():
                shutil.copyfile(file, draft / file.name)
        earlier = (read_json_or_none(student / HISTORY_FILE) or {}).get("temperature", 1.0)
        write_json(draft / HISTORY_FILE, {"temperature": earlier * temperature})
        sureness = _measure(probs, rows.label, temperature)
        note = _NOTE.format(source=f"`{Path(source).name}`", **vars(sureness))
        sections = {"Calibration": note}
        if isinstance(calibrated, MarginalizedClassifier):
            sections["Subclasses"] = describe_layout(calibrated.layout)
        update_readme(draft, sections, {})
        if is_older:
            shutil.rmtree(target)
        shutil.copytree(draft, target, dirs_exist_ok=True)
    return sureness


def _measure(probs: Float64Array, label: Int64Array, temperature: float) -> CalibrationResult:
    """Return how sure a student was by its answers (rows, labels), and is at a temperature."""
    halves = np.arange(len(label)) % 2 == 0
    surest = 0.0
    for half in (halves, ~halves):
        other = estimate_temperature(probs[~half], label[~half])
        surest += temper(probs[half], other).max(axis=1).sum()
    return CalibrationResult(
        num_samples=len(label),
        temperature=temperature,
        accuracy=float((probs.argmax(axis=1) == label).mean()),
        confidence_before=float(probs.max(axis=1).mean()),
        confidence_after=float(surest / len(label)),
    )


def _is_copy(folder: Path) -> bool:
    """Whether this module wrote a folder; students of runs and clients are never replaced."""
    return (folder / METADATA_FILE).is_file() and set(
        read_json_or_none(folder / HISTORY_FILE) or ()
    ) == {"temperature"}

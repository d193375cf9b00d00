"""A finished student that its user makes as sure as it is right, by labelled rows of their own."""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd.arrays import Float64Array, Int64Array
from fedkd.data.corpus import load_labelled
from fedkd.errors import DataError, expected, key_called
from fedkd.files import check_target, read_json_or_none, write_json
from fedkd.models import classifier, training
from fedkd.models.determinism import single_thread
from fedkd.models.model_card import CARD, HISTORY, RUN_FIGURES, WEIGHTS, complete_readme
from fedkd.models.subclass_head import FILE as SUBCLASSES
from fedkd.models.subclass_head import MarginalisedClassifier, describe_layout
from fedkd.models.sureness import calibrate, find_temperature, temper
from fedkd.scenario.tables import Data, Labels

FEWEST_ROWS = 20
_NOTE = """Made as sure as it is right, by {rows} labelled rows of {source}: it is right on
{accuracy:.0%} of them, and gave the labels that it chose {before:.0%} on average.
Now it gives them {after:.0%}. NLL and ECE elsewhere on this page are from before."""


@dataclass(frozen=True)
class Sureness:
    """How sure a student is of the labels that it chooses, and how often they are right.

    Attributes:
        rows: labelled rows that it was measured on.
        temperature: by which its logits are divided now.
        accuracy: share of the rows that it labels rightly.
        before: mean probability of the labels that it chooses, as it was.
        after: the same now, each half of the rows at the temperature of the other half.
    """

    rows: int
    temperature: float
    accuracy: float
    before: float
    after: float


def calibrate_student(student: Path, source: str, target: Path, text: str, label: str) -> Sureness:
    """Write a copy of a saved student that is as sure as it is right.

    Args:
        student: its folder, which stays as it is.
        source: labelled rows that it has not learnt, as in ``data.source``.
        target: folder of the copy.
        text: column of the texts.
        label: column of their labels; rows without one, or with others than the student's, are left
            out.

    Raises:
        DataError: there are too few rows, or the copy cannot be written there.
        ModelError: the student's files are damaged, or no temperature fits into its weights.
    """
    check_target(target, folder=True)
    is_older = _is_copy(target) and not student.resolve().is_relative_to(target.resolve())
    if target.exists() and any(target.iterdir()) and not is_older:
        relation = "be new, or hold an older copy"
        raise DataError(expected("folder", str(target), relation, "another name"))
    names = classifier.label_names(student)
    data = Data(source=source, text=text, label=label, on_bad_rows="drop")
    with (
        key_called("data.source", "ROWS"),
        key_called("data.text", "--text"),
        key_called("data.label", "--label"),
    ):
        rows, _ = load_labelled(source, data, Labels(keep=names), names)
    if len(rows) < FEWEST_ROWS:
        relation = f"be at least {FEWEST_ROWS}, with labels that the student has"
        raise DataError(expected("labelled rows", len(rows), relation, "a larger file"))
    with tempfile.TemporaryDirectory() as folder:
        draft, saved = Path(folder) / "draft", Path(folder) / "saved"
        with single_thread():
            model = classifier.load(student)
            inputs = training.as_inputs(model, rows.text)
            probs = training.predict(model, inputs)
            calibrated, temperature = calibrate(model, inputs, rows.label)
            calibrated.save(saved, names)
        shutil.copytree(student, draft, ignore=shutil.ignore_patterns(*RUN_FIGURES))
        for file in saved.iterdir():
            if file.name in (WEIGHTS, SUBCLASSES) or not (draft / file.name).exists():
                shutil.copyfile(file, draft / file.name)
        earlier = (read_json_or_none(student / HISTORY) or {}).get("temperature", 1.0)
        write_json(draft / HISTORY, {"temperature": earlier * temperature})
        sureness = _measure(probs, rows.label, temperature)
        note = _NOTE.format(source=f"`{Path(source).name}`", **vars(sureness))
        sections = {"Calibration": note}
        if isinstance(calibrated, MarginalisedClassifier):
            sections["Subclasses"] = describe_layout(calibrated.layout)
        complete_readme(draft, sections, {})
        if is_older:
            shutil.rmtree(target)
        shutil.copytree(draft, target, dirs_exist_ok=True)
    return sureness


def _measure(probs: Float64Array, label: Int64Array, temperature: float) -> Sureness:
    """Return how sure a student was by its answers (rows, labels), and is at a temperature."""
    halves = np.arange(len(label)) % 2 == 0
    surest = 0.0
    for half in (halves, ~halves):
        other = find_temperature(probs[~half], label[~half])
        surest += temper(probs[half], other).max(axis=1).sum()
    return Sureness(
        rows=len(label),
        temperature=temperature,
        accuracy=float((probs.argmax(axis=1) == label).mean()),
        before=float(probs.max(axis=1).mean()),
        after=float(surest / len(label)),
    )


def _is_copy(folder: Path) -> bool:
    """Whether this module wrote a folder; students of runs and parties are never replaced."""
    return (folder / CARD).is_file() and set(read_json_or_none(folder / HISTORY) or ()) == {
        "temperature"
    }

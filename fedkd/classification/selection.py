"""Measures by which settings are chosen: of finished students, and without a test label.

The transfer set has no labels, so a student is compared with its teachers, on the rows that it held
out of its training. They answer together as fedkd combines them by default, whatever the scenario's
own ``[targets]`` and weights are: a student of constant targets would agree with those perfectly.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import combine_as
from fedkd.arrays import Float64Array, Int64Array
from fedkd.data.server_rows import ServerRows
from fedkd.files import read_json
from fedkd.metrics.scores import GAPS, MEASURES, score
from fedkd.models import Model, classifier, parse_model, training
from fedkd.models.determinism import single_thread
from fedkd.protocol.encoding import answered_rows
from fedkd.protocol.intake import Intake
from fedkd.report.measures import Measure
from fedkd.report.results import read_result
from fedkd.report.summary import TITLES
from fedkd.run_folder import RunFolder
from fedkd.scenario.server import SERVER
from fedkd.scenario.tables import Scenario
from fedkd.scenario.targets import Combination
from fedkd.seeds import seed_for

_TRANSFER = {
    "transfer/agreement": Measure(
        "Agreement with the teachers", True, "agreement", "agreement with the teachers"
    ),
    "transfer/cross_entropy": Measure(
        "Cross-entropy to the teachers", False, "cross-entropy", "cross-entropy to the teachers"
    ),
}


def selection_measures(scenario: Scenario) -> dict[str, Measure]:
    """Return what a finished seed can be measured by, the best to choose by first.

    ``server/…`` are measures on labelled rows of the server's, ``transfer/…`` on held-out rows of
    the transfer set, ``test/…`` on the test rows.
    """
    offered: dict[str, Measure] = {}
    if scenario.server is not None:
        offered |= {f"server/{name}": TITLES[name] for name in MEASURES}
    student = parse_model(scenario.student, "student")
    chosen = scenario.server is not None and scenario.server.choose
    if student.steps is None and not chosen and scenario.rounds is None:
        offered |= _TRANSFER  # in rounds, no row is unseen by every student on the way
    return offered | {f"test/{name}": TITLES[name] for name in (*MEASURES, *GAPS)}


def measure_students(
    scenario: Scenario, seed: int, names: Collection[str]
) -> dict[str, dict[str, float]]:
    """Return measures of a finished seed by student, in the order of the scenario's methods.

    Args:
        scenario: that was run.
        seed: of the run.
        names: some of :func:`selection_measures`; no test row is read unless one is ``test/…``.
    """
    folder = RunFolder(scenario.folder(seed))
    result = read_result(folder)
    measured: dict[str, dict[str, float | None]] = {key: {} for key in result.hashes["student"]}
    wanted = {name.partition("/")[0] for name in names}
    if "test" in wanted:
        for key, values in measured.items():
            values.update({f"test/{name}": result.methods[key].get(name) for name in TITLES})
    if "transfer" in wanted:
        parties = result.parties
        sizes = {name: party["rows"] for name, party in parties.items()}
        texts, teachers = _held_out_answers(scenario, seed, folder, sizes)
        if texts:
            for key, values in measured.items():
                values.update(_compare(_ask(folder, key, texts), teachers))
    if "server" in wanted:
        judged, labels = (
            ServerRows.read(folder.server).judged,
            read_json(folder.root / "labels.json"),
        )
        for key, values in measured.items():
            values.update(_score(_ask(folder, key, judged.text), judged.label, labels))
    return {
        key: {name: value for name, value in values.items() if name in names and value is not None}
        for key, values in measured.items()
    }


def _ask(folder: RunFolder, key: str, texts: Sequence[str]) -> Float64Array:
    """Return what a student says of texts, (texts, labels)."""
    with single_thread():
        student = classifier.load(folder.student(key), folder.root / "cache")
        return training.predict(student, texts)


def _held_out_answers(
    scenario: Scenario, seed: int, folder: RunFolder, sizes: Mapping[str, int]
) -> tuple[list[str], Float64Array]:
    """Return the transfer texts that no student took a step on, and what the teachers say of them.

    ``sizes`` are the parties' private rows; the array is (texts, labels).
    """
    texts = folder.public_texts("transfer")
    intake = _read_intake(folder, len(texts), sizes)
    answered = np.flatnonzero(intake.answered(slice(0, intake.rows)).any(axis=0))
    student: Model = parse_model(scenario.student, "student")
    draw = seed_for(seed, "server", 0, "student")
    rows = answered[training.unseen_rows(len(answered), student, draw)]
    teachers = mixture(combine_as(intake, Combination()))[rows].astype(np.float64)
    return [texts[row] for row in rows], teachers


def _read_intake(folder: RunFolder, rows: int, sizes: Mapping[str, int]) -> Intake:
    """Return the parties' answers on the transfer set; all parties' sum is one.

    What the server's own teacher says, which lies beside them, is left out.
    """
    files = sorted(folder.intake.glob("*/probs.npy"))
    parties = tuple(file.parent.name for file in files if file.parent.name != SERVER)
    stored = (np.load(folder.intake / party / "probs.npy", mmap_mode="r") for party in parties)
    present = np.stack([answered_rows(probs) for probs in stored])
    return Intake(
        folder=folder.intake,
        parties=parties,
        rows=rows,
        labels=len(read_json(folder.root / "labels.json")["names"]),
        sizes=np.array([sizes.get(party, 1) for party in parties], np.float64),
        present=None if present.all() else present,
    )


def _compare(student: Float64Array, teachers: Float64Array) -> dict[str, float]:
    """Return how far a student goes with its teachers; both (rows, labels)."""
    losses = -(teachers * np.log(np.maximum(student, 1e-12))).sum(axis=1)
    same = student.argmax(axis=1) == teachers.argmax(axis=1)
    values = float(same.mean()), float(losses.mean())
    return dict(zip(_TRANSFER, values, strict=True))


def _score(
    probs: Float64Array, truth: Int64Array, labels: Mapping[str, Any]
) -> dict[str, float | None]:
    """Return the measures on the server's rows; ``labels`` is what ``labels.json`` says."""
    points = labels["coordinates"]
    coordinates = None if points is None else np.asarray(points, np.float64)
    scores = score(probs, truth, np.asarray(labels["cost"], np.float64), coordinates)
    return {f"server/{name}": getattr(scores, name) for name in MEASURES}

"""Measures by which settings are chosen: of finished students, and without a test label.

The transfer set has no labels, so a student is compared with its teachers, on the rows that it held
out of its training. They answer together as fedkd combines them by default, whatever the scenario's
own ``[aggregation]`` and weights are: a student of constant targets would agree with those perfectly.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_json
from fedkd._utils.seeds import derive_seed
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import apply_aggregation_config
from fedkd.data.server_data import ServerDataset
from fedkd.metrics.scores import GAP_METRICS, METRIC_NAMES, compute_scores
from fedkd.models import TrainableModel, classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.protocol.encoding import prediction_mask
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.report.metrics import Metric
from fedkd.report.results import read_result
from fedkd.report.summary import METRIC_SPECS
from fedkd.run_directory import RunDirectory
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import Scenario
from fedkd.scenario.server import SERVER
from fedkd.training import trainer

_TRANSFER = {
    "transfer/agreement": Metric(
        "Agreement with the teachers", True, "agreement", "agreement with the teachers"
    ),
    "transfer/cross_entropy": Metric(
        "Cross-entropy to the teachers", False, "cross-entropy", "cross-entropy to the teachers"
    ),
}


def selection_metrics(scenario: Scenario) -> dict[str, Metric]:
    """Return what a finished seed can be measured by, the best to choose by first.

    ``server/…`` are measures on labeled rows of the server's, ``transfer/…`` on held-out rows of
    the transfer set, ``test/…`` on the test rows.
    """
    offered: dict[str, Metric] = {}
    if scenario.server is not None:
        offered |= {f"server/{name}": METRIC_SPECS[name] for name in METRIC_NAMES}
    student = parse_model(scenario.student, "student")
    chosen = scenario.server is not None and scenario.server.select_on_validation
    if student.max_steps is None and not chosen and scenario.rounds is None:
        offered |= _TRANSFER  # in rounds, no row is unseen by every student on the way
    return offered | {f"test/{name}": METRIC_SPECS[name] for name in (*METRIC_NAMES, *GAP_METRICS)}


def evaluate_students(
    scenario: Scenario, seed: int, names: Collection[str]
) -> dict[str, dict[str, float]]:
    """Return measures of a finished seed by student, in the order of the scenario's methods.

    Args:
        scenario: that was run.
        seed: of the run.
        names: some of :func:`selection_metrics`; no test row is read unless one is ``test/…``.
    """
    folder = RunDirectory(scenario.folder(seed))
    result = read_result(folder)
    measured: dict[str, dict[str, float | None]] = {key: {} for key in result.hashes["student"]}
    wanted = {name.partition("/")[0] for name in names}
    if "test" in wanted:
        for key, values in measured.items():
            values.update({f"test/{name}": result.methods[key].get(name) for name in METRIC_SPECS})
    if "transfer" in wanted:
        clients = result.clients
        sizes = {name: client["num_samples"] for name, client in clients.items()}
        texts, teachers = _held_out_answers(scenario, seed, folder, sizes)
        if texts:
            for key, values in measured.items():
                values.update(_compare(_ask(folder, key, texts), teachers))
    if "server" in wanted:
        judged, labels = (
            ServerDataset.read(folder.server).validation,
            read_json(folder.root / "labels.json"),
        )
        for key, values in measured.items():
            values.update(_score(_ask(folder, key, judged.text), judged.label, labels))
    return {
        key: {name: value for name, value in values.items() if name in names and value is not None}
        for key, values in measured.items()
    }


def _ask(folder: RunDirectory, key: str, texts: Sequence[str]) -> Float64Array:
    """Return what a student says of texts, (texts, labels)."""
    with single_thread():
        student = classifier.load_classifier(folder.student(key), folder.root / "cache")
        return trainer.predict_proba(student, texts)


def _held_out_answers(
    scenario: Scenario, seed: int, folder: RunDirectory, sizes: Mapping[str, int]
) -> tuple[list[str], Float64Array]:
    """Return the transfer texts that no student took a step on, and what the teachers say of them.

    ``sizes`` are the clients' private rows; the array is (texts, labels).
    """
    texts = folder.public_texts("transfer")
    intake = _read_intake(folder, len(texts), sizes)
    answered = np.flatnonzero(intake.read_mask(slice(0, intake.num_samples)).any(axis=0))
    student: TrainableModel = parse_model(scenario.student, "student")
    draw = derive_seed(seed, "server", 0, "student")
    rows = answered[trainer.validation_indices(len(answered), student, draw)]
    teachers = mixture(apply_aggregation_config(intake, AggregationConfig()))[rows].astype(
        np.float64
    )
    return [texts[row] for row in rows], teachers


def _read_intake(
    folder: RunDirectory, num_samples: int, sizes: Mapping[str, int]
) -> TeacherPredictions:
    """Return the clients' answers on the transfer set; all clients' sum is one.

    What the server's own teacher says, which lies beside them, is left out.
    """
    files = sorted(folder.transfer_predictions.glob("*/probs.npy"))
    clients = tuple(file.parent.name for file in files if file.parent.name != SERVER)
    stored = (
        np.load(folder.transfer_predictions / client / "probs.npy", mmap_mode="r")
        for client in clients
    )
    present = np.stack([prediction_mask(probs) for probs in stored])
    return TeacherPredictions(
        folder=folder.transfer_predictions,
        clients=clients,
        num_samples=num_samples,
        num_classes=len(read_json(folder.root / "labels.json")["names"]),
        client_sizes=np.array([sizes.get(client, 1) for client in clients], np.float64),
        mask=None if present.all() else present,
    )


def _compare(student: Float64Array, teachers: Float64Array) -> dict[str, float]:
    """Return how far a student goes with its teachers; both (rows, labels)."""
    losses = -(teachers * np.log(np.maximum(student, 1e-12))).sum(axis=1)
    same = student.argmax(axis=1) == teachers.argmax(axis=1)
    values = float(same.mean()), float(losses.mean())
    return dict(zip(_TRANSFER, values, strict=True))


def _score(
    probs: Float64Array, y_true: Int64Array, labels: Mapping[str, Any]
) -> dict[str, float | None]:
    """Return the measures on the server's rows; ``labels`` is what ``labels.json`` says."""
    points = labels["coordinates"]
    coordinates = None if points is None else np.asarray(points, np.float64)
    scores = compute_scores(probs, y_true, np.asarray(labels["cost"], np.float64), coordinates)
    return {f"server/{name}": getattr(scores, name) for name in METRIC_NAMES}

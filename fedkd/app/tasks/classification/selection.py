"""Metrics for hyperparameter selection, including ones that need no test labels.

The transfer set is unlabeled, so a student is compared with the teacher ensemble on its validation
split. The ensemble always uses the default aggregation. Otherwise, a sweep could reach perfect
agreement by choosing an aggregation that makes the targets constant.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_json
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import fit_ensemble
from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.app.report.metrics import Metric
from fedkd.app.report.results import read_result
from fedkd.app.report.summary import AGREEMENT_SPECS, METRIC_SPECS, REGRESSION_SPECS, RISK_SPECS
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.prepare import build_federation
from fedkd.app.tasks.classification.transfer import student_samples
from fedkd.calibration import Calibration
from fedkd.data.server_config import SERVER
from fedkd.data.server_data import ServerDataset
from fedkd.federation.protocol.encoding import prediction_mask
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.scores import METRIC_NAMES, compute_scores
from fedkd.models import TrainableModel, classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.models.training import trainer
from fedkd.pipeline.rounds import can_validate
from fedkd.pipeline.student import student_seed

HELD_OUT_LOSS = "clients/loss"
_TRANSFER_METRICS = {
    "transfer/agreement": Metric(
        "Agreement with the teachers", True, "agreement", "agreement with the teachers"
    ),
    "transfer/cross_entropy": Metric(
        "Cross-entropy to the teachers", False, "cross-entropy", "cross-entropy to the teachers"
    ),
}


def selection_metrics(scenario: Scenario) -> dict[str, Metric]:
    """Return the metrics available for model selection, in order of preference.

    ``server/*`` metrics use the server's validation set, ``clients/loss`` the clients' held-out
    samples, ``transfer/*`` the validation split of the transfer set, and ``test/*`` the test set,
    or the held-out transfer samples if there is none.
    """
    metrics: dict[str, Metric] = {}
    if scenario.server is not None:
        metrics |= {f"server/{name}": METRIC_SPECS[name] for name in METRIC_NAMES}
    validates = _clients_validate(scenario)
    if validates:
        metrics[HELD_OUT_LOSS] = Metric("Held-out loss", False, "loss", "held-out loss")
    student = parse_model(scenario.student, "student")
    one_shot = scenario.plan.rounds.count == 1 and not validates
    if student.max_steps is None and one_shot:
        metrics |= _TRANSFER_METRICS  # otherwise no transfer sample is held out from all training
    specs = METRIC_SPECS | RISK_SPECS | (REGRESSION_SPECS if scenario.labels.bins else {})
    if not scenario.data.has_test_scores:
        specs = AGREEMENT_SPECS
    specs = {name: metric for name, metric in specs.items() if metric.higher_is_better is not None}
    return metrics | {f"test/{name}": metric for name, metric in specs.items()}


def _clients_validate(scenario: Scenario) -> bool:
    """Return whether the plan has validation, and the clients have enough samples for it."""
    if not isinstance(scenario.plan.algorithm, AnchoredRounds):
        return False
    clients = build_federation(scenario.experiments[0], scenario.seeds[0]).clients
    return can_validate(sum(len(client.train) for client in clients), scenario.plan.num_folds)


def evaluate_students(
    scenario: Scenario, seed: int, names: Collection[str]
) -> dict[str, dict[str, float]]:
    """Compute the named :func:`selection_metrics` for each student of a completed run.

    Test results are only used if ``names`` includes a ``test/*`` metric. The names
    ``transfer/num_samples`` and ``server/num_samples`` give the sizes of the validation sets.
    """
    folder = RunDirectory(scenario.folder(seed))
    result = read_result(folder)
    metrics: dict[str, dict[str, float | None]] = {key: {} for key in result.hashes["student"]}
    splits = {name.partition("/")[0] for name in names}
    if "test" in splits:
        for key, values in metrics.items():
            values.update({f"test/{name}": value for name, value in result.methods[key].items()})
    for key, values in metrics.items():
        for record in result.experiment(key).rounds:
            if record.get("kept"):
                values[HELD_OUT_LOSS] = record["held_out_loss"]
    if "transfer" in splits:
        sizes = {name: client["num_samples"] for name, client in result.clients.items()}
        inputs, teachers = _validation_targets(scenario, seed, folder, sizes)
        if inputs:
            for key, values in metrics.items():
                probs = _predict(folder, key, inputs)
                if (
                    scenario.data.has_test_scores
                ):  # The targets are prior-corrected, as in training.
                    probs = Calibration.load(folder.student(key)).inverse().apply(probs)
                values.update(_compare(probs, teachers))
                values["transfer/num_samples"] = len(inputs)
    if "server" in splits:
        validation = ServerDataset.read(folder.server).validation
        labels = read_json(folder.root / "labels.json")
        for key, values in metrics.items():
            values["server/num_samples"] = len(validation)
            values.update(
                _score(_predict(folder, key, validation.inputs), validation.label, labels)
            )
    return {
        key: {name: value for name, value in values.items() if name in names and value is not None}
        for key, values in metrics.items()
    }


def _predict(folder: RunDirectory, key: str, inputs: Sequence[Any]) -> Float64Array:
    with single_thread():
        student = classifier.load_classifier(folder.student(key), folder.cache.root)
        return trainer.predict_proba(student, inputs)


def _validation_targets(
    scenario: Scenario, seed: int, folder: RunDirectory, sizes: Mapping[str, int]
) -> tuple[Sequence[Any], Float64Array]:
    """Return the students' validation texts and the teacher ensemble's probabilities for them."""
    inputs = folder.public_inputs("transfer")
    predictions = _read_predictions(folder, len(inputs), sizes)
    if scenario.data.has_test_scores:  # otherwise, the run's own evaluation is uncorrected too
        predictions = fit_ensemble(predictions, AggregationConfig())
    samples = student_samples(scenario.data, len(inputs), folder.read_manifest().num_augmented)
    covered, indices = samples.split(predictions)
    student: TrainableModel = parse_model(scenario.student, "student")
    if not len(indices):
        indices = covered[trainer.validation_indices(len(covered), student, student_seed(seed))]
    probs = mixture(predictions)
    return inputs[indices], probs[indices].astype(np.float64)


def _read_predictions(
    folder: RunDirectory, num_samples: int, sizes: Mapping[str, int]
) -> TeacherPredictions:
    """Read the stored transfer set predictions of all teachers but those on the server."""
    files = sorted(folder.transfer_predictions.glob("*/probs.npy"))
    paths = {file.parent.name: file for file in files if file.parent.name != SERVER}
    clients = tuple(paths)
    mask = np.stack([prediction_mask(np.load(path, mmap_mode="r")) for path in paths.values()])
    return TeacherPredictions(
        folder=folder.transfer_predictions,
        clients=clients,
        num_samples=num_samples,
        num_classes=len(read_json(folder.root / "labels.json")["names"]),
        client_sizes=np.array([sizes.get(client, 1) for client in clients], np.float64),
        mask=None if mask.all() else mask,
    )


def _compare(student: Float64Array, teachers: Float64Array) -> dict[str, float]:
    """Compute top-1 agreement and cross-entropy between student and ensemble probabilities."""
    losses = -(teachers * np.log(np.maximum(student, 1e-12))).sum(axis=1)
    same = student.argmax(axis=1) == teachers.argmax(axis=1)
    values = float(same.mean()), float(losses.mean())
    return dict(zip(_TRANSFER_METRICS, values, strict=True))


def _score(
    probs: Float64Array, y_true: Int64Array, labels: Mapping[str, Any]
) -> dict[str, float | None]:
    """Score predictions on the server's labeled data; ``labels`` is the parsed ``labels.json``."""
    points = labels["coordinates"]
    coordinates = None if points is None else np.asarray(points, np.float64)
    scores = compute_scores(probs, y_true, np.asarray(labels["cost"], np.float64), coordinates)
    return {f"server/{name}": getattr(scores, name) for name in METRIC_NAMES}

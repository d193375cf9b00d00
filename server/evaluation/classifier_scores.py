"""Evaluate all students and baselines of one seed on the same test set.

:mod:`server.classifier_server` calls :func:`evaluate_classifiers` after the last round. The
baselines here are those that the server can compute, such as single teachers and their mean.
Baselines that need private data are added later, by :mod:`fedkd.app.baselines`.
"""

import json
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float32Array, Float64Array, FloatArray
from fedkd._utils.files import read_arrays, write_arrays, write_text
from fedkd._utils.spool import LazyMapping
from fedkd.aggregation.chunks import read_teacher
from fedkd.aggregation.means import geometric_mean, mixture
from fedkd.aggregation.robust import leave_one_out_influence
from fedkd.calibration.decisions import DecisionRule
from fedkd.calibration.scaling import Calibration
from fedkd.data.clients_config import NATURAL_PARTITIONS
from fedkd.data.server_config import GENERATOR_BASELINE
from fedkd.errors import Notice
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods import Method
from fedkd.metrics.bootstrap import (
    PAIRED_BOOTSTRAP_ERROR,
    BayesianBootstrap,
    compute_bootstrap_errors,
    make_bootstrap,
)
from fedkd.metrics.chance import check_against_constant
from fedkd.metrics.nested_classes import sum_by_site
from fedkd.metrics.risk import compute_auroc
from fedkd.metrics.scores import (
    compute_scores,
    decision_scores,
    distillation_gap,
    get_baseline_method,
    per_class_scores,
    regression_scores,
    score_by_client,
)
from fedkd.metrics.sharpness import CONTROL_PREFIX, match_entropy, mean_entropy
from fedkd.metrics.site_scores import CountError, count_errors_by_site
from fedkd.results.seed_result import SeedResult, load_labels
from fedkd.students.student_trainer import ROUND_OUTPUTS_FILE, read_test_probabilities
from fedkd.transport.ground_cost import LabelSpace

from ..context import RunContext
from ..requests import parse_round_index
from ..round_aggregate import RoundOutcome
from .client_evaluation import ClientEvaluation
from .result_file import model_files_hash

MAX_PAIRWISE_CLIENTS = 32  # with more, teachers are not scored on each other client's test set


def evaluate_classifiers(
    context: RunContext,
    history: Sequence[RoundOutcome],
    space: LabelSpace,
    server_predictions: Mapping[str, Float64Array],
    client_evaluation: ClientEvaluation | None,
) -> SeedResult:
    """Score students, teachers and baselines on the test set, and save their predictions.

    Args:
        context: The run's settings and datasets.
        history: The outcome of each round. The last one is evaluated.
        space: The classes and the ground cost for the metrics.
        server_predictions: Test probabilities of the server's own models by name,
            shape (num_samples, num_classes).
        client_evaluation: The clients' evaluation of the student, if any.
    """
    outcome = history[-1]
    folder = outcome.folder
    replies = outcome.replies
    students = {m.key: read_test_probabilities(folder, m.key) for m in outcome.methods}
    teachers = teacher_prediction_loaders(replies.test)
    baselines: dict[str, FloatArray] = {**ensemble_predictions(replies.test, teachers)}
    mean = baselines.get("teachers-mean")
    # Without teachers, the stored predictions are those of the generator's classifier.
    if mean is not None and not outcome.has_teachers:
        baselines = {GENERATOR_BASELINE: mean}
    baselines |= server_predictions
    ensemble = outcome.ensembles.get(outcome.methods[0].key)
    if ensemble is not None and (mean is None or not np.allclose(ensemble, mean, atol=1e-6)):
        baselines["ensemble"] = ensemble
    truth = read_arrays(folder.test_labels)
    y_true = truth["test"].astype(np.int64)
    main = outcome.methods[0].key
    positive = DecisionRule.load(folder.student(main)).positive
    stored = LazyMapping[FloatArray](  # Only one teacher is in memory at a time.
        {
            **{key: probs.view for key, probs in students.items()},
            **teachers,
            **{key: probs.view for key, probs in baselines.items()},
        }
    )
    labels = {"y_true": y_true, "client": truth["client"].astype(np.int64)}
    if (nesting := folder.read_nesting()) is not None:
        labels["nesting"] = nesting
    predictions = _as_labeled(stored, labels)
    students = {key: predictions[key] for key in students}
    baselines = {key: predictions[key] for key in baselines}
    metrics, per_class, bootstrap = _score_models(folder, predictions, main, space, positive)
    for key, probs in _as_labeled(outcome.ensembles, labels).items():
        metrics[key] |= distillation_gap(probs, students[key], y_true)
    input_type = context.plan.data.input_type
    notices = check_against_constant(students, baselines, metrics, bootstrap, input_type)
    if folder.parent_student.is_dir() and not np.ptp(y_true):
        notices = []  # An update may bring only a new class, which a constant predicts best.
    write_labels(folder, space)
    has_few_clients = len(context.clients) <= MAX_PAIRWISE_CLIENTS
    saved = _as_stored(folder, predictions if has_few_clients else {**students, **baselines})
    write_arrays(folder.predictions_file, {**labels, **folder.test_annotations(), **saved})
    return SeedResult(
        folder=folder,
        seed=context.seed,
        methods={key: metrics[key] for key in students},
        baselines={key: metrics[key] for key in (*teachers, *baselines)},
        per_class=per_class,
        clients=client_metrics(history, client_evaluation),
        hashes=result_hashes(outcome),
        calibration=describe_calibration(outcome),
        count_errors=_count_errors(context, students[main], truth, positive),
        warnings=(*space.warnings, *notices),
        positive=positive,
        rounds=describe_rounds(history, folder, space),
        client_evaluation=client_evaluation.describe(main) if client_evaluation else {},
    )


def compare_students(result: SeedResult, methods: Sequence[Method]) -> SeedResult:
    """Add the controls of several students, and pair all intervals with those of one student.

    This reads only files, so the students can come from any experiment or from the cache.

    Args:
        result: The result of :func:`evaluate_classifiers`, with the rows of all ``methods``.
        methods: The methods whose students are in the result's directory, or linked into it.
    """
    folder = result.folder
    space = load_labels([result])
    assert space is not None
    students = {method.key: read_test_probabilities(folder, method.key) for method in methods}
    students |= sharpness_controls(methods, students, folder)
    arrays = read_arrays(folder.predictions_file)
    students = dict(_as_labeled(students, arrays))
    arrays |= _as_stored(folder, students)
    reference = get_baseline_method(list(students))
    # So far, the baselines' intervals are paired with those of the first student.
    unpaired = () if reference == methods[0].key else tuple(result.baselines)
    stored = {key: arrays[f"probs/{key}"] for key in unpaired if f"probs/{key}" in arrays}
    models = {**students, **{key: probs.astype(np.float64) for key, probs in stored.items()}}
    metrics, per_class, _ = _score_models(folder, models, reference, space, result.positive)
    baselines = dict(result.baselines)
    for key in unpaired:
        paired = metrics[key][PAIRED_BOOTSTRAP_ERROR] if key in stored else {}
        baselines[key] = {**baselines[key], PAIRED_BOOTSTRAP_ERROR: paired}
    write_arrays(folder.predictions_file, arrays)
    return replace(
        result,
        methods={key: {**result.methods.get(key, {}), **metrics[key]} for key in students},
        baselines=baselines,
        per_class={**{key: per_class[key] for key in students}, **result.per_class},
    )


def _score_models(
    folder: RunDirectory,
    predictions: Mapping[str, FloatArray],
    reference: str,
    space: LabelSpace,
    positive: int,
) -> tuple[dict[str, dict[str, Any]], dict[str, Any], BayesianBootstrap]:
    """Return each model's test metrics, its scores per class, and the bootstrap of the test set.

    Args:
        folder: The directory with the test labels and the students.
        predictions: Test probabilities by name, each of shape (num_samples, num_classes).
        reference: The model with whose intervals those of the others are paired.
        space: The classes and the ground cost for the metrics.
        positive: Index of the positive class, if there are two classes.
    """
    truth = read_arrays(folder.test_labels)
    y_true = truth["test"].astype(np.int64)
    annotations = folder.test_annotations()
    manifest = folder.read_manifest()
    bootstrap = make_bootstrap(
        y_true, space.cost, space.coordinates, positive=positive, **annotations
    )
    errors = compute_bootstrap_errors(predictions, [reference], bootstrap)
    metrics = {}
    per_class = {}
    for key, probs in predictions.items():
        metrics[key] = score_by_client(
            probs.astype(np.float64),
            y_true,
            truth["client"].astype(np.int64),
            _scored_clients(key, list(manifest.clients)),
            cost=space.cost,
            coordinates=space.coordinates,
            target=annotations.get("target"),
            positive=positive,
        )
        if not key.startswith("teacher/"):
            student = folder.student(key)
            rule = DecisionRule.load(student) if student.is_dir() else None
            metrics[key] |= decision_scores(probs, y_true, space.cost, rule)
        metrics[key] |= errors[key]
        per_class[key] = per_class_scores(y_true, probs.argmax(axis=1), manifest.class_names)
    return metrics, per_class, bootstrap


def _as_labeled(models: Mapping[str, Any], labels: Mapping[str, Any]) -> Mapping[str, Any]:
    """Sum each model's test probabilities over the classes that a site's labels put together."""

    def read(key: str) -> FloatArray:
        return sum_by_site(models[key], labels["y_true"], labels["client"], labels.get("nesting"))

    return LazyMapping({key: partial(read, key) for key in models})


def _as_stored(folder: RunDirectory, models: Mapping[str, FloatArray]) -> dict[str, Any]:
    """Convert test probabilities by name to the arrays of ``predictions.npz``."""
    return {f"probs/{key}": probs.astype(folder.predictions_dtype) for key, probs in models.items()}


def _count_errors(
    context: RunContext, probs: FloatArray, truth: Mapping[str, AnyArray], positive: int
) -> dict[str, CountError | None]:
    """Compare the predicted and true class counts of each site, if the clients are real sites.

    This needs a simulation, because a deployment's test samples belong to no site.
    """
    if context.plan.clients.partition.by not in NATURAL_PARTITIONS:
        return {}
    return count_errors_by_site(probs, truth, list(context.manifest.clients), positive)


def write_labels(folder: RunDirectory, space: LabelSpace) -> None:
    """Save the class names and the ground cost for the report."""
    labels = {
        "names": list(space.names),
        "geometry": space.geometry,
        "cost": space.cost.tolist(),
        "coordinates": None if space.coordinates is None else space.coordinates.tolist(),
    }
    write_text(folder.root / "labels.json", json.dumps(labels))  # Indenting many costs is slow.


def describe_calibration(outcome: RoundOutcome) -> dict[str, dict[str, Any]]:
    """Return the record of each student's calibration, without the intercepts."""
    records = {
        key: asdict(Calibration.load(outcome.folder.student(key))) for key in outcome.students
    }
    for record in records.values():
        del record["intercepts"]
    return records


def result_hashes(outcome: RoundOutcome) -> dict[str, Any]:
    """Hash the teachers' predictions and each student."""
    students = {key: model_files_hash(outcome.folder, key) for key in outcome.students}
    return {"teacher_predictions": outcome.replies.transfer.content_hash(), "student": students}


def client_metrics(
    history: Sequence[RoundOutcome], client_evaluation: ClientEvaluation | None
) -> dict[str, dict[str, Any]]:
    """Return each client's dataset size, latest self-reported metrics and agreement scores."""
    clients: dict[str, dict[str, Any]] = defaultdict(dict, client_agreement_metrics(history[-1]))
    predictions = history[-1].replies.transfer
    for client, size in zip(predictions.clients, predictions.client_sizes, strict=True):
        clients[client]["num_samples"] = int(size)
    for outcome in history:
        for client, metrics in outcome.replies.teacher_metrics.items():
            clients[client]["local_test"] = metrics
            if len(history) > 1 and outcome is history[0]:  # before any co-distillation
                clients[client]["local_only"] = metrics
    if client_evaluation:
        for client, scores in client_evaluation.reported.items():
            clients[client]["student"] = scores
    return clients


def describe_rounds(
    history: Sequence[RoundOutcome], folder: RunDirectory, space: LabelSpace
) -> list[dict[str, Any]]:
    """Return per-round metrics, or an empty list for a single-round run.

    Each entry has the students' test metrics, the clients' local metrics, and the largest
    cumulative epsilon of any client (None without differential privacy).
    """
    y_true = read_arrays(folder.test_labels)["test"].astype(np.int64)
    target = folder.test_annotations().get("target")

    def score(probs: Float64Array) -> dict[str, float]:
        scores = compute_scores(probs, y_true, 1.0 - np.eye(probs.shape[1]), None)
        metrics = {"accuracy": scores.accuracy, "macro_f1": scores.macro_f1, "nll": scores.nll}
        if target is not None and space.coordinates is not None:
            metrics |= regression_scores(probs, target, space.coordinates[:, 0])
        elif probs.shape[1] == 2 and np.ptp(y_true):
            metrics["auroc"] = compute_auroc(probs[:, 1], y_true == 1)
        return metrics

    if len(history) == 1:
        return describe_student_rounds(history[0], score)
    return [
        {
            "students": {key: score(probs) for key, probs in outcome.students.items()},
            "clients": outcome.replies.teacher_metrics,
            "epsilon": epsilon,
        }
        for outcome, epsilon in zip(history, epsilon_by_round(folder, len(history)), strict=True)
    ]


def describe_student_rounds(
    outcome: RoundOutcome, score: Callable[[Float64Array], dict[str, float]] | None = None
) -> list[dict[str, Any]]:
    """Return a record for each student of rounds that refit one, such as anchored rounds.

    The first record is for student 0, from which the rounds start. Without such rounds, the list is
    empty.

    Args:
        outcome: The run's only outcome.
        score: Computes metrics from a student's test probabilities, if there is a test set.
    """
    if outcome.rounds is None:
        return []
    records = []
    for index, entry in enumerate(outcome.rounds.history):
        outputs = read_arrays(outcome.folder.at_round(index).round_dir / ROUND_OUTPUTS_FILE)
        probs = outputs["test"].astype(np.float64)
        records.append(
            {
                "round": index,
                "students": {outcome.methods[0].key: score(probs)} if score else {},
                "clients": {},
                "teachers": entry.teachers,
                "held_out_loss": entry.loss,
                "scales": entry.scales,
                "clipped": dict(entry.clipped),
                "kept": index == outcome.rounds.best,
            }
        )
    return records


def epsilon_by_round(folder: RunDirectory, num_rounds: int) -> list[float | None]:
    """Return the largest cumulative epsilon of any client at the end of each round."""
    spent: list[float | None] = [None] * num_rounds
    for entry in folder.records("ledger"):
        for index in range(parse_round_index(entry["request"]), num_rounds):
            if entry["epsilon_spent"] is not None:
                spent[index] = max(spent[index] or 0.0, entry["epsilon_spent"])
    return spent


def client_agreement_metrics(outcome: RoundOutcome) -> dict[str, dict[str, float | bool]]:
    """Score how well each client's predictions match the others'; empty with secure aggregation.

    See :class:`~fedkd.aggregation.robust.AgreementScores`. ``influence`` is the leave-one-out
    change of the main method's teacher ensemble.
    """
    clients = outcome.replies.transfer.clients
    scores = outcome.agreement_scores
    if len(clients) < 2:
        return {}
    view = outcome.method_predictions[outcome.methods[0].key]
    influences = leave_one_out_influence(view, outcome.methods[0].weights)
    by_teacher = dict(zip(view.clients, influences, strict=True))
    outliers = scores.outliers
    if view.is_nested:  # The scores compare outputs that mean different things.
        outliers = np.zeros_like(outliers)
    return {
        client: {
            "agreement": float(scores.agreement[index]),
            "distance": float(scores.distance[index]),
            "influence": float(by_teacher[client]),
            "outlier": bool(outliers[index]),
        }
        for index, client in enumerate(clients)
    }


def teacher_prediction_loaders(test: TeacherPredictions) -> dict[str, Callable[[], Float32Array]]:
    """Return a lazy loader for each individual teacher that predicted the whole test set."""
    return {
        f"teacher/{client}": partial(read_teacher, test, index, slice(0, test.num_samples))
        for index, client in enumerate(test.clients)
        if client != AGGREGATE_NAME and (test.mask is None or test.mask[index].all())
    }


def ensemble_predictions(
    test: TeacherPredictions, teachers: Collection[str]
) -> dict[str, Float32Array]:
    """Return the arithmetic and geometric means of the teachers with complete test predictions.

    Under secure aggregation, only the arithmetic mean is available.
    """
    if test.clients == (AGGREGATE_NAME,):
        return {"teachers-mean": mixture(test, "uniform")}
    if not teachers:
        return {}
    if test.mask is not None:
        complete = test.mask.all(axis=1, keepdims=True)
        test = replace(test, mask=np.broadcast_to(complete, test.mask.shape))
    return {
        "teachers-mean": mixture(test, "uniform"),
        "teachers-geometric-mean": geometric_mean(test, "uniform"),
    }


def sharpness_controls(
    methods: Sequence[Method], students: Mapping[str, Float64Array], folder: RunDirectory
) -> dict[str, Float64Array]:
    """Return baselines that rescale the cross-entropy student to each KNOT student's entropy.

    The exponent γ matches the KNOT student's mean entropy on the test inputs, without using labels,
    so confidence cannot explain any remaining difference. Both students must use the same
    aggregation, and preferably the same weighting.
    """
    ce_methods = [m for m in methods if m.name == "cross-entropy"]
    controls = {}
    for method in methods:
        peers = [m for m in ce_methods if m.aggregation == method.aggregation]
        if method.name == "knot" and peers:
            key = min(peers, key=lambda m: m.weights != method.weights).key
            matched, converged = match_entropy(students[key], mean_entropy(students[method.key]))
            if not converged:
                message = f"The entropy of {key} could not be matched to that of {method.key}."
                folder.warn(Notice(message, code="entropy_match_failed"))
            controls[f"{CONTROL_PREFIX}{method.key}"] = matched
    return controls


def _scored_clients(key: str, clients: list[str]) -> list[str]:
    """Return the clients on whose test samples to evaluate a model, with "" for skipped ones.

    With many clients, each teacher is evaluated only on its own client, to avoid quadratic cost.
    """
    kind, _, teacher = key.partition("/")
    if kind != "teacher" or len(clients) <= MAX_PAIRWISE_CLIENTS:
        return clients
    return [client if client == teacher else "" for client in clients]

"""The figures of one seed: every method and reference, measured on the same test rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float32Array, Float64Array, FloatArray, Int64Array
from fedkd._utils.files import read_arrays, write_arrays, write_json
from fedkd.aggregation.chunks import read_teacher
from fedkd.aggregation.means import geometric_mean, mixture
from fedkd.aggregation.robust import leave_one_out_influence
from fedkd.methods.base import Method
from fedkd.metrics.bootstrap import compute_bootstrap_errors, make_bootstrap
from fedkd.metrics.scores import compute_scores, distillation_gap, per_class_scores, score_by_client
from fedkd.metrics.sharpness import CONTROL_PREFIX, match_entropy, mean_entropy
from fedkd.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.report.results import SeedResult
from fedkd.run_directory import RunDirectory
from fedkd.transport.ground_cost import LabelSpace

from ..requests import parse_round_index
from ..result import student_hash
from ..task import RunContext
from .client_evaluation import ClientEvaluation
from .round import RoundOutcome

MAX_PAIRS = 32  # of clients up to which every teacher is measured on every client's rows


def evaluate_classifiers(
    context: RunContext,
    history: Sequence[RoundOutcome],
    space: LabelSpace,
    server_predictions: Mapping[str, Float64Array],
    client_evaluation: ClientEvaluation | None,
) -> SeedResult:
    """Score students, teachers and the server's models on the test set; save their predictions."""
    outcome = history[-1]
    folder, answers = outcome.folder, outcome.replies
    students = {**outcome.students, **sharpness_controls(outcome)}
    teachers = teacher_prediction_loaders(answers.test)
    references: dict[str, FloatArray] = {**ensemble_predictions(answers.test, teachers)}
    references |= server_predictions
    ensemble, mean = outcome.ensembles.get(outcome.methods[0].key), references.get("teachers-mean")
    if ensemble is not None and (mean is None or not np.allclose(ensemble, mean, atol=1e-6)):
        references["ensemble"] = ensemble
    with np.load(folder.test_labels, allow_pickle=False) as arrays:
        truth, owner = arrays["test"], arrays["client"]
    names = list(context.clients)
    predictions = TestPredictions(students, teachers, references)
    measured = {
        key: score_by_client(
            probs.astype(np.float64),
            truth,
            owner,
            _measured_clients(key, names),
            cost=space.cost,
            coordinates=space.coordinates,
        )
        for key, probs in predictions.items()
    }
    for key, probs in outcome.ensembles.items():
        measured[key] |= distillation_gap(probs, students[key], truth)
    sampling = make_bootstrap(truth, space.cost, space.coordinates)
    for key, errors in compute_bootstrap_errors(predictions, list(students), sampling).items():
        measured[key] |= errors
    write_labels(folder, space)
    kept = predictions if len(names) <= MAX_PAIRS else {**students, **references}
    write_predictions(folder, kept, truth, owner)
    return SeedResult(
        folder=folder,
        seed=context.seed,
        methods={key: measured[key] for key in students},
        baselines={key: measured[key] for key in (*teachers, *references)},
        per_class={
            key: per_class_scores(truth, probs.argmax(axis=1), context.manifest.class_names)
            for key, probs in predictions.items()
        },
        clients=_client_metrics(history, client_evaluation),
        hashes={
            "teacher_predictions": answers.transfer.content_hash(),
            "student": {key: student_hash(folder, key) for key in outcome.students},
        },
        warnings=space.warnings,
        rounds=describe_rounds(history, folder),
        client_evaluation=(
            {
                "method": outcome.methods[0].key,
                "withheld": client_evaluation.withheld,
                "absent": client_evaluation.absent,
            }
            if client_evaluation
            else {}
        ),
    )


def _client_metrics(
    history: Sequence[RoundOutcome], client_evaluation: ClientEvaluation | None
) -> dict[str, dict[str, Any]]:
    """Return each client's dataset size, latest self-reported metrics and agreement scores."""
    clients: dict[str, dict[str, Any]] = defaultdict(dict, client_agreement_metrics(history[-1]))
    intake = history[-1].replies.transfer
    for client, rows in zip(intake.clients, intake.client_sizes, strict=True):
        clients[client]["num_samples"] = int(rows)
    for outcome in history:
        for client, figures in outcome.replies.teacher_metrics.items():
            clients[client]["local_test"] = figures
            if len(history) > 1 and "personal_accuracy" not in figures:
                clients[client].setdefault("local_only", figures)
    for client, figures in client_evaluation.reported.items() if client_evaluation else ():
        clients[client]["student"] = figures
    return clients


def describe_rounds(history: Sequence[RoundOutcome], folder: RunDirectory) -> list[dict[str, Any]]:
    """Return the figures of each of several rounds, for the result; nothing of a single one.

    ``students`` holds accuracy, macro F1 and NLL on the test set by method, ``clients`` what each
    teacher, and each client's personal model, reached on test rows of its own;
    ``epsilon`` what the client that spent most had spent by then, None without any.
    """
    if len(history) == 1:
        return []
    spent = _spent_by_round(folder, len(history))
    truth, figures = read_arrays(folder.test_labels)["test"].astype(np.int64), []
    for number, outcome in enumerate(history):
        cost = 1.0 - np.eye(outcome.replies.transfer.num_classes)
        scores = {
            key: compute_scores(probs, truth, cost, None) for key, probs in outcome.students.items()
        }
        figures.append(
            {
                "students": {
                    key: {"accuracy": s.accuracy, "macro_f1": s.macro_f1, "nll": s.nll}
                    for key, s in scores.items()
                },
                "clients": outcome.replies.teacher_metrics,
                "epsilon": spent[number],
            }
        )
    return figures


def _spent_by_round(folder: RunDirectory, num_rounds: int) -> list[float | None]:
    """Return the largest epsilon of a client by the end of each round."""
    spent: list[float | None] = [None] * num_rounds
    for entry in folder.records("ledger"):
        for number in range(parse_round_index(entry["request"]), num_rounds):
            if entry["epsilon_rdp"] is not None:
                spent[number] = max(spent[number] or 0.0, entry["epsilon_rdp"])
    return spent


def client_agreement_metrics(outcome: RoundOutcome) -> dict[str, dict[str, float | bool]]:
    """Return how each client's answers go with those of the others; nothing for a secure aggregation.

    ``agreement``, ``distance`` and ``outlier`` are those of
    :class:`~fedkd.aggregation.robust.AgreementScores`; ``influence`` is how far the main method's
    mixture of teachers moves without this one.
    """
    clients, conformity = outcome.replies.transfer.clients, outcome.agreement_scores
    if len(clients) < 2:
        return {}
    view = outcome.method_predictions[outcome.methods[0].key]
    influences = leave_one_out_influence(view, outcome.methods[0].weights)
    by_teacher = dict(zip(view.clients, influences, strict=True))
    influence = [by_teacher[client] for client in clients]
    columns = conformity.agreement, conformity.distance, influence, conformity.outliers
    return {
        client: {
            "agreement": float(agreement),
            "distance": float(distance),
            "influence": float(influence),
            "outlier": bool(outsider),
        }
        for client, agreement, distance, influence, outsider in zip(clients, *columns, strict=True)
    }


class TestPredictions(Mapping[str, FloatArray]):
    """What students and references say of the test set, (rows, labels) by name.

    The answers of single teachers are read whenever they are asked for: those of thousands would
    not fit into memory.
    """

    __test__ = False  # it is no test

    def __init__(
        self,
        students: Mapping[str, FloatArray],
        teachers: Mapping[str, Callable[[], FloatArray]],
        baselines: Mapping[str, FloatArray],
    ) -> None:
        self._known, self._teachers = {**students, **baselines}, teachers
        self._names = (*students, *teachers, *baselines)

    def __getitem__(self, name: str) -> FloatArray:
        """Return the predictions of this name."""
        return self._teachers[name]() if name in self._teachers else self._known[name]

    def __iter__(self) -> Iterator[str]:
        """Yield the names: students, teachers, other references."""
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def teacher_prediction_loaders(test: TeacherPredictions) -> dict[str, Callable[[], Float32Array]]:
    """Return what reads the answers of each teacher for the test set, by the reference's name.

    Teachers that did not answer for all of it are left out, and so is a secure aggregation.
    """
    return {
        f"teacher/{client}": partial(read_teacher, test, number, slice(0, test.num_samples))
        for number, client in enumerate(test.clients)
        if client != AGGREGATE_NAME and (test.mask is None or test.mask[number].all())
    }


def ensemble_predictions(
    test: TeacherPredictions, teachers: Collection[str]
) -> dict[str, Float32Array]:
    """Return the mean and the geometric mean of the teachers that answered for all of the test set.

    Of a secure aggregation only the mean is known.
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


def sharpness_controls(outcome: RoundOutcome) -> dict[str, Float64Array]:
    """Return CE^γ for each KNOT student: cross-entropy's answers, as sharp as KNOT's.

    γ makes the mean entropy on the test inputs (no label is looked at) equal to that of the KNOT
    student, so what is left between the two is not sharpness. The cross-entropy student of the same
    targets is taken where there is one, then that with the same weights, else the first.
    """
    methods, students = outcome.methods, outcome.students
    plain = [m for m in methods if m.name == "cross-entropy"]
    controls = {}
    for method in methods:
        if method.name == "knot" and plain:
            key = _max_alike(method, plain).key
            matched = match_entropy(students[key], mean_entropy(students[method.key]))
            if not matched.converged:
                outcome.folder.warn(f"{method.key}: no power makes {key} as sharp as this student")
            controls[f"{CONTROL_PREFIX}{method.key}"] = matched.probs
    return controls


def _max_alike(method: Method, others: Sequence[Method]) -> Method:
    return min(
        others, key=lambda m: (m.aggregation != method.aggregation, m.weights != method.weights)
    )


def _measured_clients(key: str, clients: list[str]) -> list[str]:
    """Return the clients on whose rows a prediction is measured, "" in place of the others.

    Among many clients a teacher is measured on its own alone: all pairs would be their square.
    """
    kind, _, teacher = key.partition("/")
    if kind != "teacher" or len(clients) <= MAX_PAIRS:
        return clients
    return [client if client == teacher else "" for client in clients]


def write_predictions(
    folder: RunDirectory,
    predictions: Mapping[str, FloatArray],
    y_true: Int64Array,
    owner: Int64Array,
) -> None:
    """Store every prediction on the test set, for the report's plots.

    Args:
        folder: the run folder.
        predictions: probabilities (rows, labels) by the name of a student or reference.
        y_true: true labels, (rows,).
        owner: number of the client that each row belongs to, (rows,).
    """
    arrays: dict[str, AnyArray] = {"y_true": y_true, "client": owner}
    for key, probs in predictions.items():
        arrays[f"probs/{key}"] = probs.astype(np.float16)
    write_arrays(folder.predictions_file, arrays)


def write_labels(folder: RunDirectory, space: LabelSpace) -> None:
    """Store the label geometry."""
    coordinates = None if space.coordinates is None else space.coordinates.tolist()
    write_json(
        folder.root / "labels.json",
        {
            "names": list(space.names),
            "geometry": space.geometry,
            "cost": space.cost.tolist(),
            "coordinates": coordinates,
        },
    )

"""The figures of one seed: every method and reference, measured on the same test rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from fedkd.aggregation.blocks import read_teacher
from fedkd.aggregation.means import geometric_mean, mixture
from fedkd.aggregation.robust import measure_influence
from fedkd.arrays import AnyArray, Float32Array, Float64Array, FloatArray, Int64Array
from fedkd.files import read_arrays, write_arrays, write_json
from fedkd.methods.base import Method
from fedkd.metrics.row_sampling import row_errors, sample_rows
from fedkd.metrics.scores import label_scores, score, score_parties, student_gap
from fedkd.metrics.sharpness import CONTROL, match_entropy, mean_entropy
from fedkd.privacy.secure_sum.masking import SUM
from fedkd.protocol.intake import Intake
from fedkd.report.results import SeedResult
from fedkd.run_folder import RunFolder
from fedkd.transport.ground_cost import LabelSpace

from ..requests import round_of
from ..result import student_digest
from ..task import RunContext
from .at_parties import StudentAtParties
from .round import RoundOutcome

MOST_PAIRS = 32  # of parties up to which every teacher is measured on every party's rows


def evaluate_classifiers(
    context: RunContext,
    history: Sequence[RoundOutcome],
    space: LabelSpace,
    server_predictions: Mapping[str, Float64Array],
    at_parties: StudentAtParties | None,
) -> SeedResult:
    """Score students, teachers and the server's models on the test set; save their predictions."""
    outcome = history[-1]
    folder, answers = outcome.folder, outcome.answers
    students = {**outcome.students, **sharpness_controls(outcome)}
    teachers = read_teachers_alone(answers.test)
    references: dict[str, FloatArray] = {**mean_predictions(answers.test, teachers)}
    references |= server_predictions
    ensemble, mean = outcome.ensembles.get(outcome.methods[0].key), references.get("teachers-mean")
    if ensemble is not None and (mean is None or not np.allclose(ensemble, mean, atol=1e-6)):
        references["ensemble"] = ensemble
    with np.load(folder.truth, allow_pickle=False) as arrays:
        truth, owner = arrays["test"], arrays["party"]
    names = list(context.parties)
    predictions = TestPredictions(students, teachers, references)
    measured = {
        key: score_parties(
            probs.astype(np.float64),
            truth,
            owner,
            _measured_parties(key, names),
            cost=space.cost,
            coordinates=space.coordinates,
        )
        for key, probs in predictions.items()
    }
    for key, probs in outcome.ensembles.items():
        measured[key] |= student_gap(probs, students[key], truth)
    sampling = sample_rows(truth, space.cost, space.coordinates)
    for key, errors in row_errors(predictions, list(students), sampling).items():
        measured[key] |= errors
    write_labels(folder, space)
    kept = predictions if len(names) <= MOST_PAIRS else {**students, **references}
    write_predictions(folder, kept, truth, owner)
    return SeedResult(
        folder=folder,
        seed=context.seed,
        methods={key: measured[key] for key in students},
        references={key: measured[key] for key in (*teachers, *references)},
        by_label={
            key: label_scores(truth, probs.argmax(axis=1), context.manifest.labels)
            for key, probs in predictions.items()
        },
        parties=_party_metrics(history, at_parties),
        hashes={
            "intake": answers.transfer.digest(),
            "student": {key: student_digest(folder, key) for key in outcome.students},
        },
        warnings=space.warnings,
        rounds=describe_rounds(history, folder),
        student_at_parties=(
            {"method": outcome.methods[0].key, "kept": at_parties.kept, "absent": at_parties.absent}
            if at_parties
            else {}
        ),
    )


def _party_metrics(
    history: Sequence[RoundOutcome], at_parties: StudentAtParties | None
) -> dict[str, dict[str, Any]]:
    """Return each client's dataset size, latest self-reported metrics and agreement scores."""
    parties: dict[str, dict[str, Any]] = defaultdict(dict, compare_parties(history[-1]))
    intake = history[-1].answers.transfer
    for party, rows in zip(intake.parties, intake.sizes, strict=True):
        parties[party]["rows"] = int(rows)
    for outcome in history:
        for party, figures in outcome.answers.teachers.items():
            parties[party]["own_test"] = figures
            if len(history) > 1 and "personal_accuracy" not in figures:
                parties[party].setdefault("alone", figures)
    for party, figures in at_parties.told.items() if at_parties else ():
        parties[party]["student"] = figures
    return parties


def describe_rounds(course: Sequence[RoundOutcome], folder: RunFolder) -> list[dict[str, Any]]:
    """Return the figures of each of several rounds, for the result; nothing of a single one.

    ``students`` holds accuracy, macro F1 and NLL on the test set by method, ``parties`` what each
    teacher, and each party's personal model, reached on test rows of its own;
    ``epsilon`` what the party that spent most had spent by then, None without any.
    """
    if len(course) == 1:
        return []
    spent = _spent_by_round(folder, len(course))
    truth, figures = read_arrays(folder.truth)["test"].astype(np.int64), []
    for number, outcome in enumerate(course):
        cost = 1.0 - np.eye(outcome.answers.transfer.labels)
        scores = {key: score(probs, truth, cost, None) for key, probs in outcome.students.items()}
        figures.append(
            {
                "students": {
                    key: {"accuracy": s.accuracy, "macro_f1": s.macro_f1, "nll": s.nll}
                    for key, s in scores.items()
                },
                "parties": outcome.answers.teachers,
                "epsilon": spent[number],
            }
        )
    return figures


def _spent_by_round(folder: RunFolder, rounds: int) -> list[float | None]:
    """Return the largest epsilon of a party by the end of each round."""
    spent: list[float | None] = [None] * rounds
    for entry in folder.records("ledger"):
        for number in range(round_of(entry["request"]), rounds):
            if entry["epsilon_rdp"] is not None:
                spent[number] = max(spent[number] or 0.0, entry["epsilon_rdp"])
    return spent


def compare_parties(outcome: RoundOutcome) -> dict[str, dict[str, float | bool]]:
    """Return how each party's answers go with those of the others; nothing for a secure sum.

    ``agreement``, ``distance`` and ``outsider`` are those of
    :class:`~fedkd.aggregation.robust.Conformity`; ``influence`` is how far the main method's
    mixture of teachers moves without this one.
    """
    parties, conformity = outcome.answers.transfer.parties, outcome.conformity
    if len(parties) < 2:
        return {}
    view = outcome.views[outcome.methods[0].key]
    influences = measure_influence(view, outcome.methods[0].weights)
    by_teacher = dict(zip(view.parties, influences, strict=True))
    influence = [by_teacher[party] for party in parties]
    columns = conformity.agreement, conformity.distance, influence, conformity.outsiders
    return {
        party: {
            "agreement": float(agreement),
            "distance": float(distance),
            "influence": float(influence),
            "outsider": bool(outsider),
        }
        for party, agreement, distance, influence, outsider in zip(parties, *columns, strict=True)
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
        references: Mapping[str, FloatArray],
    ) -> None:
        self._known, self._teachers = {**students, **references}, teachers
        self._names = (*students, *teachers, *references)

    def __getitem__(self, name: str) -> FloatArray:
        """Return the predictions of this name."""
        return self._teachers[name]() if name in self._teachers else self._known[name]

    def __iter__(self) -> Iterator[str]:
        """Yield the names: students, teachers, other references."""
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def read_teachers_alone(test: Intake) -> dict[str, Callable[[], Float32Array]]:
    """Return what reads the answers of each teacher for the test set, by the reference's name.

    Teachers that did not answer for all of it are left out, and so is a secure sum.
    """
    return {
        f"teacher/{party}": partial(read_teacher, test, number, slice(0, test.rows))
        for number, party in enumerate(test.parties)
        if party != SUM and (test.present is None or test.present[number].all())
    }


def mean_predictions(test: Intake, teachers: Collection[str]) -> dict[str, Float32Array]:
    """Return the mean and the geometric mean of the teachers that answered for all of the test set.

    Of a secure sum only the mean is known.
    """
    if test.parties == (SUM,):
        return {"teachers-mean": mixture(test, "uniform")}
    if not teachers:
        return {}
    if test.present is not None:
        complete = test.present.all(axis=1, keepdims=True)
        test = replace(test, present=np.broadcast_to(complete, test.present.shape))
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
            key = _most_alike(method, plain).key
            matched = match_entropy(students[key], mean_entropy(students[method.key]))
            if not matched.reached:
                outcome.folder.warn(f"{method.key}: no power makes {key} as sharp as this student")
            controls[f"{CONTROL}{method.key}"] = matched.probs
    return controls


def _most_alike(method: Method, others: Sequence[Method]) -> Method:
    return min(
        others, key=lambda m: (m.combination != method.combination, m.weights != method.weights)
    )


def _measured_parties(key: str, parties: list[str]) -> list[str]:
    """Return the parties on whose rows a prediction is measured, "" in place of the others.

    Among many parties a teacher is measured on its own alone: all pairs would be their square.
    """
    kind, _, teacher = key.partition("/")
    if kind != "teacher" or len(parties) <= MOST_PAIRS:
        return parties
    return [party if party == teacher else "" for party in parties]


def write_predictions(
    folder: RunFolder,
    predictions: Mapping[str, FloatArray],
    truth: Int64Array,
    owner: Int64Array,
) -> None:
    """Store every prediction on the test set, for the report's plots.

    Args:
        folder: the run folder.
        predictions: probabilities (rows, labels) by the name of a student or reference.
        truth: true labels, (rows,).
        owner: number of the party that each row belongs to, (rows,).
    """
    arrays: dict[str, AnyArray] = {"truth": truth, "party": owner}
    for key, probs in predictions.items():
        arrays[f"probs/{key}"] = probs.astype(np.float16)
    write_arrays(folder.predictions, arrays)


def write_labels(folder: RunFolder, space: LabelSpace) -> None:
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

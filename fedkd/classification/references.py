"""The two bounds of a simulated run: what a student could learn from true labels.

They need what no server has, so the simulation computes them, outside the protocol.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd.arrays import Float64Array, Int64Array
from fedkd.data.rows import normal_form
from fedkd.engines.workers import run_all
from fedkd.files import read_arrays, read_json, read_rows, write_arrays
from fedkd.metrics.row_sampling import row_errors, sample_rows
from fedkd.metrics.scores import baseline_of, label_scores, score_parties
from fedkd.models import parse_model, training
from fedkd.models.determinism import single_thread
from fedkd.report.results import read_result
from fedkd.run_folder import RunFolder
from fedkd.scenario.tables import ModelSpec, Scenario
from fedkd.seeds import seed_for

TRANSFER = "student-transfer-labels"
POOLED = "student-pooled"


@dataclass(frozen=True)
class LabelledText:
    """Text with its true labels."""

    text: Sequence[str]
    label: Int64Array


def has_references(folder: RunFolder) -> bool:
    """Whether the result of this seed holds the reference students."""
    return folder.result.is_file() and POOLED in read_result(folder).references


def add_references(scenario: Scenario, seed: int, folder: RunFolder) -> None:
    """Train the student on true labels, and add its measures and predictions to the result.

    Once on the transfer set's labels, where it has any, and once on all private rows pooled, but
    for those whose text is measured on: a bound must not know the answers by heart. A student whose
    predictions lie in ``bounds/`` already is not trained again.
    """
    transfer = folder.public_texts("transfer")
    with np.load(folder.truth, allow_pickle=False) as arrays:
        labels, truth, owner = (arrays[n].astype(np.int64) for n in ("transfer", "test", "party"))
    rows = {POOLED: pool_private_rows(folder, scenario.parties.count)}
    if (labels >= 0).all():
        rows = {TRANSFER: LabelledText(transfer, labels), **rows}
    missing = [key for key in rows if not (folder.bounds / f"{key}.npz").is_file()]
    tasks = ((scenario.student, seed, folder, key, rows[key]) for key in missing)
    for _ in run_all(train_reference, tasks):
        pass
    references = {key: _read_probabilities(folder, key) for key in rows}
    predictions = read_arrays(folder.predictions)
    for key, probs in references.items():
        predictions[f"probs/{key}"] = probs.astype(np.float16)
    write_arrays(folder.predictions, predictions)
    result, space = read_result(folder), read_json(folder.root / "labels.json")
    cost, points = np.asarray(space["cost"]), space["coordinates"]
    coordinates = None if points is None else np.asarray(points)
    methods = list(result.methods)
    baseline = baseline_of(methods)
    errors = row_errors(
        {baseline: predictions[f"probs/{baseline}"].astype(np.float64), **references},
        methods,
        sample_rows(truth, cost, coordinates),
    )
    scores, by_label = dict(result.references), dict(result.by_label)
    for key, probs in references.items():
        metrics = score_parties(
            probs, truth, owner, list(result.parties), cost=cost, coordinates=coordinates
        )
        scores[key] = metrics | errors[key]
        by_label[key] = label_scores(truth, probs.argmax(axis=1), result.labels)
    replace(result, references=scores, by_label=by_label).write()


def pool_private_rows(folder: RunFolder, parties: int) -> LabelledText:
    """Return the rows of all parties but for those whose text is a test row's."""
    columns = [read_rows(folder.party(index) / "private.jsonl") for index in range(parties)]
    measured = {normal_form(text) for text in folder.public_texts("test")}
    # Sorted, so that the student does not depend on the order of the parties.
    rows = sorted(
        (text, label)
        for column in columns
        for text, label in zip(column["text"], column["label"], strict=True)
        if normal_form(text) not in measured
    )
    return LabelledText([t for t, _ in rows], np.array([y for _, y in rows], np.int64))


def train_reference(
    table: ModelSpec, seed: int, folder: RunFolder, key: str, data: LabelledText
) -> None:
    """Train a student on labelled text, and write what it says of the test set.

    Args:
        table: the scenario's ``[student]``.
        seed: of the run.
        folder: the run folder.
        key: name of the reference.
        data: what it learns.
    """
    labels = len(folder.read_manifest().labels)
    draw = seed_for(seed, "server", 0, "student")
    public = folder.public_texts("transfer")
    with single_thread():
        model = parse_model(table, "student")
        student = model.build(
            labels,
            seed=draw,
            public_text=public,
            fit_text=data.text,
            cache=folder.root / "cache",
        )
        loss = training.hard_labels(data.label)
        training.fit(student, data.text, loss, model, seed=draw, progress=key)
        probs = training.predict(student, folder.public_texts("test"))
    write_arrays(folder.bounds / f"{key}.npz", {"test": probs})


def _read_probabilities(folder: RunFolder, key: str) -> Float64Array:
    """Return what a reference says of the test set, (rows, labels)."""
    with np.load(folder.bounds / f"{key}.npz", allow_pickle=False) as arrays:
        test_probs: Float64Array = arrays["test"].astype(np.float64)
    return test_probs

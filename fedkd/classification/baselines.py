"""The two bounds of a simulated run: what a student could learn from true labels.

They need what no server has, so the simulation computes them, outside the protocol.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_arrays, read_json, read_rows, write_arrays
from fedkd._utils.seeds import derive_seed
from fedkd.data.samples import normalize_text
from fedkd.engines.workers import parallel_starmap
from fedkd.metrics.bootstrap import compute_bootstrap_errors, make_bootstrap
from fedkd.metrics.scores import get_baseline_method, per_class_scores, score_by_client
from fedkd.models import parse_model
from fedkd.models.determinism import single_thread
from fedkd.report.results import read_result
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import ModelSpec, Scenario
from fedkd.training import trainer

TRANSFER_BASELINE = "student-transfer-labels"
CENTRALIZED_BASELINE = "centralized"


@dataclass(frozen=True)
class LabeledText:
    """Text with its true labels."""

    text: Sequence[str]
    label: Int64Array


def has_baselines(folder: RunDirectory) -> bool:
    """Whether the result of this seed holds the reference students."""
    return folder.result.is_file() and CENTRALIZED_BASELINE in read_result(folder).baselines


def add_baselines(scenario: Scenario, seed: int, folder: RunDirectory) -> None:
    """Train the student on true labels, and add its measures and predictions to the result.

    Once on the transfer set's labels, where it has any, and once on all private rows pooled, but
    for those whose text is measured on: a bound must not know the answers by heart. A student whose
    predictions lie in ``baselines/`` already is not trained again.
    """
    transfer = folder.public_texts("transfer")
    with np.load(folder.test_labels, allow_pickle=False) as arrays:
        labels, truth, owner = (arrays[n].astype(np.int64) for n in ("transfer", "test", "client"))
    rows = {CENTRALIZED_BASELINE: pool_private_data(folder, scenario.clients.count)}
    if (labels >= 0).all():
        rows = {TRANSFER_BASELINE: LabeledText(transfer, labels), **rows}
    missing = [key for key in rows if not (folder.baselines / f"{key}.npz").is_file()]
    tasks = ((scenario.student, seed, folder, key, rows[key]) for key in missing)
    for _ in parallel_starmap(train_baseline, tasks):
        pass
    references = {key: _read_probabilities(folder, key) for key in rows}
    predictions = read_arrays(folder.predictions_file)
    for key, probs in references.items():
        predictions[f"probs/{key}"] = probs.astype(np.float16)
    write_arrays(folder.predictions_file, predictions)
    result, space = read_result(folder), read_json(folder.root / "labels.json")
    cost, points = np.asarray(space["cost"]), space["coordinates"]
    coordinates = None if points is None else np.asarray(points)
    methods = list(result.methods)
    baseline = get_baseline_method(methods)
    errors = compute_bootstrap_errors(
        {baseline: predictions[f"probs/{baseline}"].astype(np.float64), **references},
        methods,
        make_bootstrap(truth, cost, coordinates),
    )
    scores, by_label = dict(result.baselines), dict(result.per_class)
    for key, probs in references.items():
        metrics = score_by_client(
            probs, truth, owner, list(result.clients), cost=cost, coordinates=coordinates
        )
        scores[key] = metrics | errors[key]
        by_label[key] = per_class_scores(truth, probs.argmax(axis=1), result.class_names)
    replace(result, baselines=scores, per_class=by_label).write()


def pool_private_data(folder: RunDirectory, num_clients: int) -> LabeledText:
    """Return the rows of all clients but for those whose text is a test row's."""
    columns = [read_rows(folder.client(index) / "private.jsonl") for index in range(num_clients)]
    measured = {normalize_text(text) for text in folder.public_texts("test")}
    # Sorted, so that the student does not depend on the order of the clients.
    rows = sorted(
        (text, label)
        for column in columns
        for text, label in zip(column["text"], column["label"], strict=True)
        if normalize_text(text) not in measured
    )
    return LabeledText([t for t, _ in rows], np.array([y for _, y in rows], np.int64))


def train_baseline(
    model_spec: ModelSpec, seed: int, folder: RunDirectory, key: str, data: LabeledText
) -> None:
    """Train a student on labeled text, and write what it says of the test set.

    Args:
        model_spec: the scenario's ``[student]``.
        seed: of the run.
        folder: the run folder.
        key: name of the reference.
        data: what it learns.
    """
    labels = len(folder.read_manifest().class_names)
    draw = derive_seed(seed, "server", 0, "student")
    public = folder.public_texts("transfer")
    with single_thread():
        model = parse_model(model_spec, "student")
        student = model.build(
            labels,
            seed=draw,
            public_texts=public,
            fit_texts=data.text,
            cache_dir=folder.root / "cache",
        )
        loss = trainer.hard_label_loss(data.label)
        trainer.fit(student, data.text, loss, model, seed=draw, progress=key)
        probs = trainer.predict_proba(student, folder.public_texts("test"))
    write_arrays(folder.baselines / f"{key}.npz", {"test": probs})


def _read_probabilities(folder: RunDirectory, key: str) -> Float64Array:
    """Return what a reference says of the test set, (rows, labels)."""
    with np.load(folder.baselines / f"{key}.npz", allow_pickle=False) as arrays:
        test_probs: Float64Array = arrays["test"].astype(np.float64)
    return test_probs

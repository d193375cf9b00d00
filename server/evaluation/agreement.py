"""Evaluate students without a test set, by their agreement with the teachers.

Such a run holds some transfer samples out of distillation. *Agreement* is the fraction of them on
which a student predicts the same class as the teachers' mean. It measures how well the student
imitates the teachers, and not whether either is right.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import scipy

from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd.aggregation.means import mixture
from fedkd.calibration.decisions import DecisionRule
from fedkd.data.split.transfer import held_out_start
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DataError, Notice
from fedkd.metrics.bootstrap import compute_bootstrap_errors, make_bootstrap
from fedkd.metrics.calibration import PROB_FLOOR
from fedkd.results.seed_result import MAJORITY_BASELINE, SeedResult
from fedkd.transport.ground_cost import LabelSpace

from ..context import RunContext
from ..round_aggregate import RoundOutcome
from .classifier_scores import (
    client_metrics,
    describe_calibration,
    describe_student_rounds,
    epsilon_by_round,
    result_hashes,
    write_labels,
)
from .client_evaluation import ClientEvaluation

_SELF_AGREEMENT = Notice(
    "Without a test set or independent teachers, `agreement` only shows that the final student "
    "matches the selected round. Judge it by the clients' own evaluation (`fedkd personalize`) "
    "or, without DP, by the held-out loss.",
    code="self_agreement",
)


def evaluate_agreement(
    context: RunContext,
    history: Sequence[RoundOutcome],
    space: LabelSpace,
    server_predictions: Mapping[str, FloatArray],
    evaluation: ClientEvaluation | None,
) -> SeedResult:
    """Compare the students with the clients' size-weighted mean on held-out transfer samples.

    The mean ignores the aggregation settings and any server teacher, so all models are scored
    against the same targets. Without independent teachers, the rounds' soft labels take its place.

    Args:
        context: The run's settings and public data.
        history: The completed rounds. The last one provides the students and the targets.
        space: The classes and their ground cost.
        server_predictions: Probabilities of the baselines trained on the server's data, each of
            shape (num_transfer, num_classes).
        evaluation: The clients' scores of the main student, if they were requested.

    Raises:
        DataError: If no teacher predicted any held-out sample.
    """
    outcome = history[-1]
    start, train, held_out = _split_predicted(context, outcome)
    if not len(held_out):
        message = "No held-out sample has a teacher prediction. Predict more of the transfer set."
        raise DataError(message, code="no_held_out_predictions")
    if outcome.folder.soft_labels.is_file() and not outcome.has_teachers:
        ensemble = np.load(outcome.folder.soft_labels)
        if not context.plan.data.cv:  # The folds' scores will replace the agreement.
            outcome.folder.warn(_SELF_AGREEMENT)
    else:
        ensemble = mixture(outcome.replies.transfer)
    targets = ensemble[held_out]
    classes = targets.argmax(axis=1)
    rounds = context.plan.teacher_rounds
    offset = rounds.queries(len(history) - 1, len(context.transfer.inputs)).start
    counts = np.bincount(ensemble[train].argmax(axis=1), minlength=ensemble.shape[1])
    students = {key: probs[held_out - start] for key, probs in outcome.students.items()}
    baselines = {key: probs[offset + held_out] for key, probs in server_predictions.items()}
    baselines[MAJORITY_BASELINE] = np.broadcast_to(counts / counts.sum(), targets.shape)
    models = {**students, **baselines}
    groups = outcome.folder.transfer_groups()
    groups = None if groups is None else groups[offset + held_out]
    bootstrap = make_bootstrap(classes, space.cost, None, groups=groups)
    metrics: dict[str, dict[str, Any]] = {}
    for key, errors in compute_bootstrap_errors(models, list(students), bootstrap).items():
        widths = {kind: {"agreement": width["accuracy"]} for kind, width in errors.items()}
        metrics[key] = {**_compare(models[key], targets), **widths}
    write_labels(outcome.folder, space)
    reference = fingerprint([context.transfer.id, *map(str, classes)])
    return SeedResult(
        folder=outcome.folder,
        seed=context.seed,
        methods={key: metrics[key] for key in students},
        baselines={key: metrics[key] for key in baselines},
        clients=client_metrics(history, evaluation),
        client_evaluation=evaluation.describe(outcome.methods[0].key) if evaluation else {},
        hashes=result_hashes(outcome) | {"held_out": reference},
        warnings=space.warnings,
        positive=DecisionRule.load(outcome.folder.student(outcome.methods[0].key)).positive,
        rounds=_describe_rounds(context, history),
        num_held_out=len(held_out),
        calibration=describe_calibration(outcome),
    )


def _split_predicted(
    context: RunContext, outcome: RoundOutcome
) -> tuple[int, Int64Array, Int64Array]:
    """Return a round's first held-out index, and its predicted training and held-out samples."""
    predictions = outcome.replies.transfer
    stop = predictions.num_samples - context.manifest.num_augmented
    start = held_out_start(stop)
    predicted = np.flatnonzero(predictions.read_mask(slice(0, stop)).any(axis=0))
    return start, predicted[predicted < start], predicted[predicted >= start]


def _compare(probs: FloatArray, targets: FloatArray) -> dict[str, float]:
    """Return the top-1 agreement and the KL divergence in nats."""
    return {
        "agreement": float((probs.argmax(axis=1) == targets.argmax(axis=1)).mean()),
        "kl": float(scipy.special.rel_entr(targets, probs.clip(PROB_FLOOR)).sum(axis=1).mean()),
    }


def _describe_rounds(context: RunContext, history: Sequence[RoundOutcome]) -> list[dict[str, Any]]:
    """Score each round's students against that round's teachers; empty for a single round."""
    if len(history) == 1:
        return describe_student_rounds(history[0])
    spent = epsilon_by_round(history[-1].folder, len(history))
    records = []
    for outcome, epsilon in zip(history, spent, strict=True):
        start, _, held_out = _split_predicted(context, outcome)
        students = {}
        if len(held_out):
            targets = mixture(outcome.replies.transfer)[held_out]
            for key, probs in outcome.students.items():
                students[key] = _compare(probs[held_out - start], targets)
        clients = outcome.replies.teacher_metrics
        records.append({"students": students, "clients": clients, "epsilon": epsilon})
    return records

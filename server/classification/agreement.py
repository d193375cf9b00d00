"""Evaluate students without a test set, by their agreement with the teachers."""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy.special import rel_entr

from fedkd.aggregation.means import mixture
from fedkd.app.report.results import SeedResult
from fedkd.app.report.summary import MAJORITY_BASELINE
from fedkd.data.transfer import held_out_start
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DataError
from fedkd.metrics.bootstrap import compute_bootstrap_errors, make_bootstrap
from fedkd.metrics.calibration import PROB_FLOOR
from fedkd.transport.ground_cost import LabelSpace

from ..task import RunContext
from .client_evaluation import ClientEvaluation
from .result import client_metrics, result_hashes, write_labels
from .round import RoundOutcome


def evaluate_agreement(
    context: RunContext,
    outcome: RoundOutcome,
    space: LabelSpace,
    evaluation: ClientEvaluation | None,
) -> SeedResult:
    """Compare the students with the teachers' size-weighted mean on held-out transfer samples.

    The mean ignores the aggregation settings, so all methods are scored against the same targets.
    """
    predictions = outcome.replies.transfer
    stop = predictions.num_samples - context.manifest.num_augmented
    start = held_out_start(stop)
    covered = np.flatnonzero(predictions.read_mask(slice(0, stop)).any(axis=0))
    train, held_out = covered[covered < start], covered[covered >= start]
    if not len(held_out):
        message = "No held-out sample has a teacher prediction. Predict more of the transfer set."
        raise DataError(message, code="no_held_out_predictions")
    ensemble = mixture(predictions)
    targets, classes = ensemble[held_out], ensemble[held_out].argmax(axis=1)
    probs = {key: student[held_out - start] for key, student in outcome.students.items()}
    counts = np.bincount(ensemble[train].argmax(axis=1), minlength=predictions.num_classes)
    probs[MAJORITY_BASELINE] = np.broadcast_to(counts / counts.sum(), targets.shape)
    bootstrap = make_bootstrap(classes, space.cost, None)
    metrics: dict[str, dict[str, Any]] = {}
    for key, errors in compute_bootstrap_errors(probs, list(outcome.students), bootstrap).items():
        metrics[key] = {
            "agreement": float((probs[key].argmax(axis=1) == classes).mean()),
            "kl": float(rel_entr(targets, probs[key].clip(PROB_FLOOR)).sum(axis=1).mean()),
            **{kind: {"agreement": widths["accuracy"]} for kind, widths in errors.items()},
        }
    write_labels(outcome.folder, space)
    reference = fingerprint([context.transfer.id, *map(str, classes)])
    return SeedResult(
        folder=outcome.folder,
        seed=context.seed,
        methods={key: metrics[key] for key in outcome.students},
        baselines={MAJORITY_BASELINE: metrics[MAJORITY_BASELINE]},
        clients=client_metrics([outcome], evaluation),
        client_evaluation=evaluation.describe(outcome.methods[0].key) if evaluation else {},
        hashes=result_hashes(outcome) | {"held_out": reference},
        warnings=space.warnings,
        num_held_out=len(held_out),
    )

"""Warn if the test set does not show that the student beats a constant prediction."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd.data.server_config import GENERATOR_BASELINE
from fedkd.errors import SEE_SIGNALS, Notice
from fedkd.metrics.bootstrap import BOOTSTRAP_ERROR, BayesianBootstrap, gain_over_constant

Scores = Mapping[str, Any]


def check_against_constant(
    students: Mapping[str, FloatArray],
    baselines: Mapping[str, FloatArray],
    metrics: Mapping[str, Scores],
    bootstrap: BayesianBootstrap,
    input_type: str | None = None,
) -> list[Notice]:
    """Compare the first student with a constant prediction.

    Args:
        students: Test probabilities by method, each of shape (num_samples, num_classes).
        baselines: The same for the ensembles and the server's own models.
        metrics: The test metrics of these models, with bootstrap errors.
        bootstrap: The reweighted test set.
        input_type: The type of the samples, on which the advice depends.
    """

    def beats_constant(probs: FloatArray) -> bool:
        gain, error = gain_over_constant(probs, bootstrap)
        return gain > error

    key, probs = next(iter(students.items()))
    gain, error = gain_over_constant(probs, bootstrap)
    if gain > error:
        return []
    separates = _separates_classes(metrics[key], bootstrap.y_true)
    if separates and gain >= -error:
        text = (
            f"The {key} student tells the classes apart, but its probabilities do not clearly "
            "beat a constant prediction. They may be miscalibrated, or the test samples too few. "
            "Check them on more labeled data."
        )
        return [Notice(text, code="inconclusive_test_set", method=key)]
    others = {**baselines, **students}
    better = [name for name in others if beats_constant(others[name])]
    return [_constant_notice(key, better, input_type, is_miscalibrated=separates)]


def _separates_classes(scores: Scores, y_true: Int64Array) -> bool:
    """Return whether the AUROC, or else the balanced accuracy, is clearly above chance."""
    metric = "balanced_accuracy" if scores.get("auroc") is None else "auroc"
    chance = 1 / len(np.unique(y_true))
    return bool(scores[metric] - scores[BOOTSTRAP_ERROR].get(metric, 1.0) > chance)


def _constant_notice(
    key: str, better: Sequence[str], input_type: str | None, *, is_miscalibrated: bool
) -> Notice:
    """Word the warning without any score, so that it is shown once for all seeds."""
    text = f"The {key} student does not clearly beat a constant prediction on the test set. "
    if is_miscalibrated:
        text += (
            "It tells the classes apart, but its probabilities are off. Run `fedkd calibrate` on "
            "labeled data."
        )
    elif better:
        evidence = f"{better[0]} does"
        if better[0] == GENERATOR_BASELINE:
            evidence = "the statistics alone do"
        text += (
            f"The data can support a model, since {evidence}. Try another student, a "
            "larger or more representative transfer set or, under DP, less noise."
        )
    else:
        text += (
            "Do not rely on it without more evidence. There may be too little signal, too few "
            "training or test samples, or too much noise. Check the columns, compare any "
            "baseline on the pooled data, or add data."
        )
    if input_type in ("table", "array") and not is_miscalibrated:
        text += f" {SEE_SIGNALS}"
    details = {"method": key, "better": list(better), "is_miscalibrated": is_miscalibrated}
    return Notice(text, code="no_better_than_constant", shareable=True, **details)

"""Say what the test set shows about the students, and recommend only what does at least as well."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd.data.server_config import GENERATOR_BASELINE
from fedkd.errors import Notice
from fedkd.metrics.bootstrap import BOOTSTRAP_ERROR, BayesianBootstrap, gain_over_constant
from fedkd.metrics.scores import REGRESSION_METRICS

LOCAL_TOLERANCE = 0.01  # relative for the MAE and RMSE

Scores = Mapping[str, Any]


def advise(
    students: Mapping[str, FloatArray],
    baselines: Mapping[str, FloatArray],
    metrics: Mapping[str, Scores],
    bootstrap: BayesianBootstrap,
    *,
    has_teachers: bool,
) -> list[Notice]:
    """Compare the first student with a constant, the teachers and the generator's classifier.

    Args:
        students: Test probabilities by method, each of shape (num_samples, num_classes).
        baselines: The same for the ensembles and the server's own models.
        metrics: The test metrics of these models and of the teachers, with bootstrap errors.
        bootstrap: The reweighted test set.
        has_teachers: Whether the clients sent predictions, and not only statistics.
    """

    def beats_constant(probs: FloatArray) -> bool:
        gain, error = gain_over_constant(probs, bootstrap)
        return gain > error

    key, probs = next(iter(students.items()))
    gain, error = gain_over_constant(probs, bootstrap)
    if gain > error:
        notices = list(check_against_local(metrics, key))
    else:  # One warning is enough, and a comparison of models at chance would only rank noise.
        others = {**baselines, **students}
        better = [name for name in others if beats_constant(others[name])]
        separates = _separates_classes(metrics[key], bootstrap.y_true)
        if separates and gain >= -error:
            text = (
                f"The {key} student tells the classes apart, but the test set has too few samples "
                "of some class to show that its probabilities beat a constant prediction. Check "
                "them on more labeled data."
            )
            notices = [Notice(text, code="inconclusive_test_set", method=key)]
        else:
            notices = [_constant_notice(key, better, is_miscalibrated=separates)]
    generator = baselines.get(GENERATOR_BASELINE)
    if has_teachers and generator is not None and beats_constant(generator):
        scores = [metrics[name] for name in students]
        notices += check_teacher_gain(metrics[GENERATOR_BASELINE], scores)
    return notices


def _separates_classes(scores: Scores, y_true: Int64Array) -> bool:
    """Return whether the AUROC, or else the balanced accuracy, is clearly above chance."""
    metric = "balanced_accuracy" if scores.get("auroc") is None else "auroc"
    chance = 1 / len(np.unique(y_true))
    return bool(scores[metric] - scores[BOOTSTRAP_ERROR].get(metric, 1.0) > chance)


def _constant_notice(key: str, better: Sequence[str], *, is_miscalibrated: bool) -> Notice:
    """Word the warning without any score, so that it is shown once for all seeds."""
    text = f"The {key} student does not clearly beat a constant prediction on the test set. "
    if is_miscalibrated:
        text += (
            "It tells the classes apart, but its probabilities are off. Run `fedkd calibrate` on "
            "labeled data."
        )
    elif better:
        text += (
            f"The data can support a model, since {better[0]} does. Try another student, a "
            "larger or more representative transfer set or, under DP, less noise."
        )
    else:
        text += (
            "Do not rely on it without more evidence. There may be too little signal, too few "
            "training or test samples, or too much noise. Check the columns, compare any "
            "centralized baselines, or add data."
        )
    details = {"method": key, "better": list(better), "is_miscalibrated": is_miscalibrated}
    return Notice(text, code="no_better_than_constant", shareable=True, **details)


def check_teacher_gain(generator: Scores, students: Sequence[Scores]) -> Iterator[Notice]:
    """Recommend sending only statistics if no student beats the generator's classifier anywhere.

    Args:
        generator: The test metrics of that classifier, which must clearly beat a constant.
        students: The test metrics of each student.
    """
    if any(_is_better_in_any_metric(student, generator) for student in students):
        return
    if "mae" in generator:
        metric, noun = "mae", "MAE"
    else:  # Unlike accuracy, it tells models of a rare outcome apart.
        metric, noun = "nll", "log loss"
    best = min(student[metric] for student in students)
    text = (
        f"The teachers add nothing here: the classifier from the statistics alone has {noun} "
        f"{generator[metric]:.3f}, and the best student {best:.3f}. With "
        "`privacy.statistics_only = true`, clients send no predictions and reveal less."
    )
    yield Notice(text, code="teachers_add_nothing", metric=metric)


def _is_better_in_any_metric(scores: Scores, other: Scores) -> bool:
    if "mae" in scores:
        return any(scores[name] < other[name] for name in REGRESSION_METRICS)
    ranks_better = scores.get("auroc") is not None and scores["auroc"] > other["auroc"]
    return bool(
        ranks_better or scores["accuracy"] > other["accuracy"] or scores["nll"] < other["nll"]
    )


def check_against_local(metrics: Mapping[str, Scores], key: str) -> Iterator[Notice]:
    """Warn if student ``key`` trails the median teacher in both test accuracy and macro-F1.

    For a continuous target, it must trail in both MAE and RMSE.
    """
    is_continuous = "mae" in metrics[key]
    names = REGRESSION_METRICS if is_continuous else ("accuracy", "macro_f1")
    teachers = [[m[n] for n in names] for k, m in metrics.items() if k.startswith("teacher/")]
    if len(teachers) < 2:  # a student is expected to trail its only teacher
        return
    local = np.median(teachers, axis=0)
    student = np.array([metrics[key][name] for name in names])
    if is_continuous:
        is_worse = student > local * (1 + LOCAL_TOLERANCE)
    else:
        is_worse = local - student > LOCAL_TOLERANCE
    if is_worse.all():
        yield Notice(
            f"The {key} student ({'MAE' if is_continuous else 'accuracy'} {student[0]:.3f}) is "
            f"worse than the median local teacher ({local[0]:.3f}). Use a larger or more "
            "representative transfer set or, for texts, one 'encoder' for teachers and student.",
            code="worse_than_local",
        )

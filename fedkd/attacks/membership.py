"""Membership inference scores. A higher score means "more likely in the training set".

``target`` is the attacked client's predictions, shape (num_samples, num_classes), and ``label`` is
the true labels, shape (num_samples,).
"""

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array

PROB_FLOOR = 1e-6
# With fewer reference models, per-sample standard deviations are too noisy to use.
MIN_MODELS_FOR_STD = 8


def confidence_scores(target: Float64Array, label: Int64Array) -> Float64Array:
    """Score samples by the confidence in their true class (Yeom et al., 2018).

    Uses the logit scaling ln p_y − ln Σ_{c≠y} p_c of Carlini et al. (2022). Summing the other
    classes is more precise than 1 − p_y for float16 predictions.

    Args:
        target: The attacked client's predictions, shape (num_samples, num_classes).
        label: True labels, shape (num_samples,).

    Returns:
        Membership scores, shape (num_samples,).
    """
    probs = np.asarray(target, np.float64)
    correct = probs[np.arange(len(probs)), label]
    others = np.maximum(probs.sum(axis=1) - correct, 0)
    return np.asarray(np.log(correct + PROB_FLOOR) - np.log(others + PROB_FLOOR), np.float64)


def lira_scores(
    target: Float64Array, reference_probs: Float64Array, label: Int64Array
) -> Float64Array:
    """Score samples with the offline likelihood-ratio attack (LiRA; Carlini et al., 2022).

    Args:
        target: The attacked client's predictions, shape (num_samples, num_classes).
        reference_probs: Predictions of models not trained on these samples, shape (num_models,
            num_samples, num_classes): the other clients' teachers in the cooperative attack, or
            shadow models in the distillation-based attack (Shi et al., PoPETs 2025).
        label: True labels, shape (num_samples,).
    """
    out_scores = np.stack([confidence_scores(reference, label) for reference in reference_probs])
    gap = confidence_scores(target, label) - out_scores.mean(axis=0)
    if len(reference_probs) < MIN_MODELS_FOR_STD:
        return np.asarray(gap, np.float64)
    std = out_scores.std(axis=0, ddof=1)
    return np.asarray(gap / (std + 0.1 * (np.median(std) + PROB_FLOOR)), np.float64)

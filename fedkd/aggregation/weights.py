"""How much each teacher counts on each row: KNOT's weighting schemes (Bhardwaj et al. 2022)."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.errors import ScenarioError, expected

WeightingScheme = Literal["uniform", "size", "confidence", "bias", "norm", "entropy", "variance"]


def teacher_weights(
    weighting: WeightingScheme,
    predictions: Iterable[FloatArray],
    sizes: Float64Array,
    bias: Float64Array | None = None,
    *,
    normalize: bool = True,
    factors: Float64Array | None = None,
) -> Float64Array:
    """Return the weights w_k(x) of all teachers on some rows, (teachers, rows) float64.

    The schemes, with the letters that the paper's published code has for four of them:

    - ``uniform`` (A): 1
    - ``size`` (D): n_k / Σ_j n_j
    - ``norm`` (U): ‖p_k(x) − 1/C‖₂
    - ``bias`` (W): ‖p_k(x) − b_k‖₂, b_k being what teacher k answers to inputs without meaning
    - ``confidence``: max_c p_kc(x)
    - ``entropy``: 1 − H(p_k(x)) / log C
    - ``variance``: Var_c log p_kc(x) (Cho et al., IJCAI 2022)

    Args:
        weighting: one of these.
        predictions: the teachers' p_k(x), (teachers, rows, labels), strictly positive. With ``factors``
            an iterator over the teachers will do; ``uniform`` and ``size`` do not read it.
        sizes: how many rows each teacher was trained on, n_k, (teachers,).
        bias: bias vectors b_k, (teachers, labels); only ``bias`` reads them.
        normalize: whether the weights of a row sum to one; where all are zero there, the teachers
            count equally.
        factors: of the weights, (teachers, rows): 0 where a teacher did not answer, else how far it
            is trusted there. None is 1 everywhere.

    Raises:
        ScenarioError: ``bias`` without bias vectors of the right shape.
    """
    trust = np.ones(np.asarray(predictions).shape[:2]) if factors is None else factors
    if weighting == "uniform":
        weights = trust
    elif weighting == "size":
        shares = np.asarray(sizes, np.float64)
        weights = (shares / (shares.sum() or 1.0))[:, None] * trust
    else:
        vectors = _checked_bias(bias, len(trust)) if weighting == "bias" else [None] * len(trust)
        pairs = zip(predictions, vectors, strict=True)
        weights = (
            np.stack([_certainty(weighting, probs, vector) for probs, vector in pairs]) * trust
        )
    if not normalize:
        return weights
    all_zero = weights.sum(axis=0) <= 0
    weights = np.where(all_zero, trust, weights)
    weights = np.where(weights.sum(axis=0) <= 0, 1.0, weights)  # nobody answered this row
    return np.asarray(weights / weights.sum(axis=0), np.float64)


def bias_vector(probs: Float64Array, rule: Literal["mean", "argmax"]) -> Float64Array:
    """Return b (labels,) of a teacher's answers (inputs, labels) to text without content.

    Their mean, or the histogram of their argmax with one count added to each label, as in the
    published code of KNOT.
    """
    if rule == "mean":
        return np.asarray(probs.mean(axis=0), np.float64)
    counts = np.bincount(probs.argmax(axis=1), minlength=probs.shape[1]) + 1.0
    return np.asarray(counts / counts.sum(), np.float64)


def _certainty(
    weighting: WeightingScheme, probs: FloatArray, bias: FloatArray | None
) -> FloatArray:
    """Return how sure one teacher is of each row, (rows,), of its answers (rows, labels)."""
    labels = probs.shape[1]
    if weighting == "confidence":
        sureness = probs.max(axis=1)
    elif weighting == "entropy":
        information = np.einsum("rc,rc->r", probs, np.log(labels * probs))
        sureness = np.maximum(information / math.log(max(labels, 2)), 0)
    elif weighting == "variance":
        logs = np.log(probs)
        sureness = np.mean((logs - logs.mean(axis=1, keepdims=True)) ** 2, axis=1)
    else:
        difference = probs - (1 / labels if bias is None else bias.astype(probs.dtype))
        sureness = np.sqrt(np.einsum("rc,rc->r", difference, difference))
    return np.asarray(sureness)


def _checked_bias(bias: Float64Array | None, num_teachers: int) -> Float64Array:
    """Return the bias vectors (teachers, labels) if there is one for each teacher."""
    if bias is None:
        raise ScenarioError(
            expected(
                "weights",
                "bias",
                "come with a bias vector from every teacher",
                "weights = 'norm', which needs none",
            )
        )
    if len(bias) != num_teachers:
        raise ScenarioError(
            expected(
                "bias.shape", bias.shape, f"be ({num_teachers}, labels)", "one vector per teacher"
            )
        )
    return bias

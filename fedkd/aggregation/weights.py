"""Per-sample teacher weighting schemes of KNOT (Bhardwaj et al., 2022).

A scheme decides how much teacher k counts on the sample x. A method's ``weights`` key selects one:

- ``uniform``: All teachers count equally.
- ``size``: A teacher counts by its share of the training samples, n_k / Σ_j n_j.
- ``norm``: It counts by the distance of its prediction from uniform, ‖p_k(x) − 1/C‖₂ for C classes.
- ``bias``: It counts by ‖p_k(x) − b_k‖₂, where the *bias vector* b_k is its mean prediction on
  random inputs. A teacher thus counts for little where it only repeats what it would say anyway.

To add a scheme, subclass :class:`Weighting`, and name it in ``WeightingScheme`` and ``WEIGHTINGS``.
The server's mean and each client's term in a secure sum both ask that object. Describe it for users
in :data:`fedkd.methods.base.WEIGHTS_DESCRIPTION` and
:func:`fedkd.aggregation.functional.teacher_weights`.
"""

import math
from collections.abc import Iterable
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.errors import ScenarioError

WeightingScheme = Literal["uniform", "size", "bias", "norm"]


class Weighting:
    """How much a teacher counts, judged without the others. In this base class, all count equally.

    Attributes:
        is_constant: Whether it ignores the predictions, so that a teacher's share is known before
            it trains. Masked anchored rounds need that.
        uses_sizes: Whether it needs each teacher's number of samples.
        uses_bias: Whether it needs each teacher's bias vector.
    """

    is_constant = True
    uses_sizes = False
    uses_bias = False

    def base_weight(self, share: float) -> float:
        """Return a teacher's weight apart from its predictions, given its share of the samples."""
        return share if self.uses_sizes else 1.0

    def weigh(self, probs: FloatArray, share: float, bias: FloatArray | None) -> FloatArray:
        """Return a teacher's unnormalized weights, shape (num_samples,).

        Args:
            probs: Its strictly positive probabilities, shape (num_samples, num_classes).
            share: Its share of the training samples.
            bias: Its bias vector, shape (num_classes,), if ``uses_bias``.
        """
        return np.full(len(probs), self.base_weight(share))

    def max_sum(self, num_teachers: int) -> float:
        """Return a bound on the sum of the weights, so that a secure sum cannot overflow."""
        return 1.0 if self.uses_sizes else float(num_teachers)


class _BySize(Weighting):
    uses_sizes = True


class _ByNorm(Weighting):
    is_constant = False

    def weigh(self, probs: FloatArray, share: float, bias: FloatArray | None) -> FloatArray:
        return _confidence(probs, bias if self.uses_bias else None)


class _ByBias(_ByNorm):
    uses_bias = True

    def max_sum(self, num_teachers: int) -> float:
        return num_teachers * math.sqrt(2)  # the simplex's diameter


WEIGHTINGS: dict[str, Weighting] = {
    "uniform": Weighting(),
    "size": _BySize(),
    "bias": _ByBias(),
    "norm": _ByNorm(),
}


def scheme_weights(
    weighting: WeightingScheme,
    predictions: Iterable[FloatArray],
    sizes: Float64Array,
    bias: Float64Array | None = None,
    *,
    normalize: bool = True,
    factors: Float64Array | None = None,
) -> Float64Array:
    """Compute the teacher weights w_k(x), shape (num_teachers, num_samples).

    The module's docstring has the formulas.

    Args:
        weighting: Name of the scheme.
        predictions: Strictly positive p_k(x), shape (num_teachers, num_samples, num_classes). May
            be an iterator over teachers if ``factors`` is given.
        sizes: Training set sizes n_k, shape (num_teachers,).
        bias: Mean predictions b_k on random inputs, shape (num_teachers, num_classes).
        normalize: Whether each sample's weights sum to 1. All-zero weights become uniform.
        factors: Multipliers that apply before normalization, such as the trust in each teacher,
            shape (num_teachers, num_samples). They are 0 for missing predictions.

    Raises:
        ScenarioError: If the ``bias`` scheme lacks a bias vector for some teacher.
    """
    trust = np.ones(np.asarray(predictions).shape[:2]) if factors is None else factors
    scheme = WEIGHTINGS[weighting]
    counts = np.asarray(sizes, np.float64)
    shares = counts / (counts.sum() or 1.0)
    if scheme.is_constant:  # The predictions need not be read.
        weights = np.array([[scheme.base_weight(share)] for share in shares]) * trust
    else:
        vectors = _checked_bias(bias, len(trust)) if scheme.uses_bias else [None] * len(trust)
        weights = (
            np.stack(list(map(scheme.weigh, predictions, shares, vectors, strict=True))) * trust
        )
    if not normalize:
        return np.asarray(weights)
    all_zero = weights.sum(axis=0) <= 0
    weights = np.where(all_zero, trust, weights)
    weights = np.where(weights.sum(axis=0) <= 0, 1.0, weights)  # no teacher predicted the sample
    return np.asarray(weights / weights.sum(axis=0), np.float64)


def bias_vector(probs: Float64Array, rule: Literal["mean", "argmax"]) -> Float64Array:
    """Estimate a teacher's class bias from its predictions on content-free inputs.

    Returns their mean or, as in KNOT's reference code, the add-one smoothed argmax histogram.

    Args:
        probs: Predictions on the content-free inputs, shape (num_samples, num_classes).
        rule: Whether to use the mean or the argmax histogram.
    """
    if rule == "mean":
        return np.asarray(probs.mean(axis=0), np.float64)
    counts = np.bincount(probs.argmax(axis=1), minlength=probs.shape[1]) + 1.0
    return np.asarray(counts / counts.sum(), np.float64)


def _confidence(probs: FloatArray, bias: FloatArray | None) -> FloatArray:
    """Return the distance of each of a teacher's predictions from its bias, or from uniform."""
    difference = probs - (1 / probs.shape[1] if bias is None else bias.astype(probs.dtype))
    return np.asarray(np.sqrt(np.einsum("rc,rc->r", difference, difference)))


def _checked_bias(bias: Float64Array | None, num_teachers: int) -> Float64Array:
    if bias is None or len(bias) != num_teachers:
        raise ScenarioError(
            "$key is $value, which requires every teacher's mean prediction on random inputs.",
            key="weights",
            value="bias",
            hint="Set `weights = 'norm'`, which needs none.",
        )
    return bias

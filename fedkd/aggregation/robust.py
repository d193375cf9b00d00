"""Byzantine-robust aggregation of teacher predictions.

The ``median`` replaces the weighted mean. It breaks down if attackers have half of a sample's
*weight*.

``agreement`` excludes teachers and works with any method. It ignores reported dataset sizes, and
needs fewer than a third of the clients to collude. Two teachers are too few to identify an
attacker, so no rule then protects better than the mean.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray, median_by_weight
from fedkd.aggregation.chunks import chunk_slices, iter_chunks, read_teachers
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.weights import WeightingScheme
from fedkd.errors import Notice

MIN_RANGE = 0.05  # probabilities in a narrower range count as constant
MIN_RANGE_SAMPLES = 20
OUTLIER_THRESHOLD = 5.0  # robust standard deviations below the median agreement
# Bounds on the outlier cutoff, relative to the median.
LOW_AGREEMENT = 0.7
MIN_AGREEMENT = 0.05
MAX_PEERS = 500
_MIN_WEIGHT = 1e-6  # a remaining weight below this is float32 rounding error


def weighted_median(weights: FloatArray, probs: FloatArray) -> Float64Array:
    """Return the teachers' renormalized per-class median, shape (num_samples, num_classes).

    Args:
        weights: Teacher weights, shape (num_teachers, num_samples). Zero excludes a prediction.
        probs: Strictly positive probabilities, shape (num_teachers, num_samples, num_classes).
    """
    medians = median_by_weight(weights.T[:, None], probs.transpose(1, 2, 0))
    return np.asarray(medians / medians.sum(axis=1, keepdims=True), np.float64)


@dataclass(frozen=True)
class AgreementScores:
    """Agreement of each teacher with the others, used to detect outliers.

    Attributes:
        agreement: The 2/3 quantile of a teacher's correlations with the others, shape
            (num_teachers,). Predictions are centered per teacher, so mild label skew does not lower
            the score, but disjoint classes and constant, random or wrong predictions do.
        distance: Mean L1 distance (0 to 2) from the per-class median, shape (num_teachers,).
        null_std: Upper bound on the standard deviation of the correlation of independent teachers.
    """

    agreement: Float64Array
    distance: Float64Array
    null_std: float

    @property
    def outliers(self) -> BoolArray:
        """Mask of the teachers whose agreement is significantly below the median.

        The cutoff scales with the median absolute deviation, so it is looser for non-IID clients.
        """
        median = float(np.median(self.agreement))
        deviation = 1.4826 * float(np.median(np.abs(self.agreement - median)))
        cutoff = max(median - OUTLIER_THRESHOLD * deviation, MIN_AGREEMENT * median)
        return self.agreement < min(cutoff, LOW_AGREEMENT * median, median - 2.5 * self.null_std)


def leave_one_out_influence(predictions: Ensemble, weighting: WeightingScheme) -> Float64Array:
    """Return each teacher's leave-one-out influence on the ensemble, from 0 to 1.

    This is the mean total variation distance between the weighted means with and without the
    teacher. If no other teacher predicted a sample, the mean without it is uniform.
    """
    influence = np.zeros(predictions.num_teachers)
    for probs, weights in iter_chunks(predictions, weighting):
        center = np.einsum("kn,knc->nc", weights, probs)
        distances = np.abs(probs - center).sum(axis=2) / 2
        others = 1 - weights.astype(np.float64)
        is_only_teacher = others < _MIN_WEIGHT
        shifts = weights / np.where(is_only_teacher, 1.0, others) * distances
        to_uniform = np.abs(probs - 1 / predictions.num_classes).sum(axis=2) / 2
        influence += np.where(is_only_teacher, to_uniform, shifts).sum(axis=1)
    return np.asarray(influence / predictions.num_samples, np.float64)


def compute_agreement_scores(predictions: Ensemble, means: Float64Array) -> AgreementScores:
    """Compare each teacher with up to ``MAX_PEERS`` others on the samples that both predicted.

    Args:
        predictions: Uncorrected teacher predictions.
        means: Each teacher's mean prediction, shape (num_teachers, num_classes).
    """
    teachers = predictions.num_teachers
    peers = np.unique(np.linspace(0, teachers - 1, min(teachers, MAX_PEERS)).astype(np.int64))
    all_peers = len(peers) == teachers
    products, squares, peer_squares = (np.zeros((teachers, len(peers))) for _ in range(3))
    distances = np.zeros(teachers)
    counts = np.zeros(teachers)
    for rows in chunk_slices(predictions, teachers):
        probs = np.stack(list(read_teachers(predictions, rows)))
        present = predictions.read_mask(rows)
        deviations = (probs - means[:, None]) * present[:, :, None]
        flat = deviations.reshape(teachers, -1)
        norms = (deviations**2).sum(axis=2)
        products += flat @ (flat if all_peers else flat[peers]).T
        squares += norms @ present[peers].T
        peer_squares += present @ norms[peers].T
        votes = np.where(present.any(axis=0), present, 1)  # avoid a total weight of zero
        center = weighted_median(votes, probs)
        distances += (np.abs(probs - center).sum(axis=2) * present).sum(axis=1)
        counts += present.sum(axis=1)
    scales = np.sqrt(squares * peer_squares)
    varied = scales > 1e-9 * predictions.num_samples  # constant teachers get correlation 0
    correlations = np.where(varied, products / np.where(varied, scales, 1.0), 0.0)
    correlations[peers, np.arange(len(peers))] = np.nan  # exclude self-correlations
    return AgreementScores(
        agreement=np.nanquantile(correlations, 2 / 3, axis=1) if teachers > 1 else np.ones(1),
        distance=distances / np.maximum(counts, 1),
        null_std=float(predictions.num_samples**-0.5),
    )


def check_variation(
    predictions: Ensemble, names: Sequence[str], *, from_schema: bool = False
) -> list[Notice]:
    """Return a warning that names the teachers whose predictions barely depend on the input.

    Args:
        predictions: The teachers' predictions on the queries.
        names: The teachers' names, in the same order.
        from_schema: Whether the queries were drawn from a table's schema alone. They are then the
            likely cause, since even a good teacher gives one answer far from its own data.
    """
    constant = [name for k, name in enumerate(names) if _is_constant(predictions, k)]
    if not constant:
        return []
    text = (
        f"The predictions of {len(constant)} of {len(names)} teachers, such as {constant[0]}, "
        f"barely vary: no probability changes by {MIN_RANGE} between samples. "
    )
    if from_schema:
        text += (
            "Unless these sites have only one class, the likely cause is the queries: rows that "
            "are drawn from the schema can be far from all real ones. Provide unlabeled real rows "
            "in `data.transfer.source` instead. If a column's values fill only a small part of its "
            "range, it can suffice to declare its `typicalRange` in `data.schema`."
        )
        return [Notice(text, code="uninformative_queries", teachers=constant)]
    text += "Check that they are trained, and that their tokenizer and language fit the data."
    return [Notice(text, code="constant_predictions", teachers=constant)]


def _is_constant(predictions: Ensemble, index: int) -> bool:
    counts = predictions.class_counts
    mask = predictions.mask
    low = np.ones(1)
    high = np.zeros(1)
    if counts is not None and (counts[index] > 1e-9).sum() == 1:  # teaches through its weights
        return False
    present = np.ones(predictions.num_samples, bool) if mask is None else mask[index]
    for rows in chunk_slices(predictions):
        probs = predictions.read(index, rows)[present[rows]]
        low = np.fmin(low, probs.min(0, initial=1))
        high = np.fmax(high, probs.max(0, initial=0))
        if (high - low).max() >= MIN_RANGE:
            return False
    return bool(present.sum() >= MIN_RANGE_SAMPLES)

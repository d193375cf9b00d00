"""Noise in the sums of :mod:`fedkd.metrics.additive`, and the metrics that survive it.

Without DP, two layers of zero-mean noise hide small cells. Most sums reveal the class sizes if the
model is constant or perfect, so independent noise in each would average out. The samples of each
class are therefore first reweighted to a noisy class size, which is the same for every model. Then
each cell gets noise of its own, which hides where a class's few samples are.
"""

import math
from collections import Counter
from collections.abc import Sequence

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.generators.perturbation import COUNT_NOISE, Perturbation
from fedkd.metrics.additive import MAX_NLL, UNIT, Sums, scores_from_sums, sum_scores
from fedkd.metrics.intervals import NORMAL_QUANTILE

ERROR_NLL = 2.0  # nats of a typical misclassification
# One person's effect on each total. The count ignores the class, and stays exact.
_PERSON_TOTALS = np.array([0, 1, ERROR_NLL / MAX_NLL, 1, 1])
NUM_NOISE_DRAWS = 40
_MAX_STDDEVS = 7  # Honest noise exceeds this less than once in 10^11 values.
MAX_NOISE_ERROR = 0.15  # A metric with a wider interval says nothing.
MAX_RATIO_ERROR = 0.5  # the same for the slope and predicted over observed
_RATIOS = ("calibration_slope", "predicted_observed")


def noisy_sums(
    probs: Float64Array,
    y_true: Int64Array,
    perturbation: Perturbation | None,
    groups: Sequence[str] = (),
) -> dict[str, Int64Array]:
    """Return one site's sums with zero-mean noise in everything but the number of samples.

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        perturbation: The source of the noise, or None for exact sums that DP will protect.
        groups: The ID of each sample's person, if any. The noise grows with the largest number of
            samples that one person has.

    Returns:
        Arrays with the shapes of :func:`~fedkd.metrics.additive.sum_shapes`. ``noise`` is the
        square of that largest number, rounded up to a power of two.

    Example:
        >>> sums = noisy_sums(np.tile([0.9, 0.1], (50, 1)), np.zeros(50, int), Perturbation())
        >>> scores_from_sums(sums)["num_samples"]
        50.0
    """
    exact = sum_scores(probs, y_true)
    if perturbation is None or not len(y_true):
        return exact
    max_rows = max(Counter(groups).values(), default=1)
    rows_per_person = 2 ** (max_rows - 1).bit_length()  # The server learns this number.
    stddev = COUNT_NOISE * rows_per_person
    cells = np.concatenate([values.ravel() for values in exact.values()])
    normal = perturbation.normal(f"test cells with noise {stddev}", cells)
    reweighted = _reweighted_sums(probs, y_true, perturbation, stddev)
    sums = _with_cell_noise(reweighted, stddev * normal, _PERSON_TOTALS)
    sums["noise"][0] = rows_per_person**2
    return {name: values.round().astype(np.int64) for name, values in sums.items()}


def scores_with_noise(
    sums: Sums, stddev: float, positive: int = 1
) -> tuple[dict[str, float], dict[str, float]]:
    """Return the metrics that stand out from the noise, and the noise's 95% half-widths.

    The half-widths come from a parametric bootstrap, and do not include sampling error.

    Args:
        sums: The sum of :func:`sum_scores` over sites.
        stddev: Standard deviation of the DP noise in each value, or 0 without DP.
        positive: Index of the event among two classes.
    """
    scores = scores_from_sums(sums, positive)
    if not (stddev or sums["noise"].any()):
        return scores, {}
    rng = np.random.default_rng(0)
    draws = [scores_from_sums(_redraw(sums, stddev, rng), positive) for _ in range(NUM_NOISE_DRAWS)]
    errors = {}
    for name, value in scores.items():
        if name != "num_samples" and all(name in draw for draw in draws):
            # Unlike their standard deviation, this includes the bias that noise causes.
            deviations = [draw[name] - value for draw in draws]
            error = NORMAL_QUANTILE * float(np.sqrt(np.mean(np.square(deviations))))
            if error <= (MAX_RATIO_ERROR if name in _RATIOS else MAX_NOISE_ERROR):
                errors[name] = error
    return {name: scores[name] for name in ("num_samples", *errors)}, errors


def could_be_honest(sums: Sums) -> bool:
    """Return whether one site's sums without DP are within their noise of those of a test set."""
    count = float(sums["totals"][0])
    variance = float(sums["noise"][0])
    if count < 0 or not 0 <= variance <= (2 * count / UNIT) ** 2:
        return False
    # A value has at most the noise of every class and of two cells.
    margin = _MAX_STDDEVS * UNIT * COUNT_NOISE * math.sqrt(variance * (len(sums["classes"][0]) + 2))
    counts = (values for name, values in sums.items() if name != "noise")
    return all(((values >= -margin) & (values <= count + margin)).all() for values in counts)


def _reweighted_sums(
    probs: Float64Array, y_true: Int64Array, perturbation: Perturbation, stddev: float
) -> dict[str, Int64Array]:
    """Sum with signed weights that give each class a noisy size, whatever the model predicts."""
    num_classes = probs.shape[1]
    sizes = np.bincount(y_true, minlength=num_classes)
    ascending = np.argsort(sizes, kind="stable")  # Reordering the classes must not draw new noise.
    normal = np.empty(num_classes)
    normal[ascending] = perturbation.normal(f"test classes with noise {stddev}", sizes[ascending])
    noisy_sizes = sizes + stddev * _with_zero_sum(normal)
    # An empty class needs a sample to carry its noise. A correct one adds none to the losses.
    empty = np.flatnonzero(sizes == 0)
    labels = np.append(y_true, empty)
    padded = np.vstack([probs, np.equal.outer(empty, np.arange(num_classes))])
    return sum_scores(padded, labels, (noisy_sizes / sizes.clip(min=1))[labels])


def _with_zero_sum(normal: Float64Array) -> Float64Array:
    """Center standard normal noise and restore its variance, so that the exact total is no help."""
    return np.asarray((normal - normal.mean()) * math.sqrt(len(normal) / (len(normal) - 1)))


def _with_cell_noise(
    sums: Sums, noise: Float64Array, total_scales: Float64Array
) -> dict[str, Float64Array]:
    """Add noise to all but the class sizes.

    Args:
        sums: Arrays with the shapes of :func:`~fedkd.metrics.additive.sum_shapes`.
        noise: Independent noise in samples, one for each of their values, shape (num_values,).
        total_scales: Factors for the noise in the totals, shape (len(TOTALS),).
    """
    stops = np.cumsum([values.size for values in sums.values()])
    parts = dict(zip(sums, np.split(UNIT * noise, stops[:-1]), strict=True))
    noisy = {name: values.astype(np.float64) for name, values in sums.items()}
    noisy["totals"] += total_scales * parts["totals"]
    noisy["classes"][1:] += parts["classes"].reshape(3, -1)[1:]
    if "risks" in sums:
        # Noise moves samples across each edge. Independent noise in the bins would accumulate
        # along the ROC curve, and drown the few events of a small site.
        moved = parts["risks"].reshape(2, -1)[:, :-1]
        noisy["risks"] += np.diff(moved, prepend=0, append=0)
    return noisy


def _redraw(sums: Sums, stddev: float, rng: np.random.Generator) -> dict[str, Float64Array]:
    """Add as much noise again as the sums have: that of DP, or else about that of the sites."""
    if stddev:
        return {name: rng.normal(values, stddev) for name, values in sums.items()}
    arrays = {name: np.array(values, np.float64) for name, values in sums.items()}
    stddev = COUNT_NOISE * math.sqrt(abs(arrays["noise"][0]))
    sizes = arrays["classes"][0] / UNIT
    factors = 1 + stddev * _with_zero_sum(rng.normal(size=len(sizes))) / sizes.clip(min=1)
    arrays["classes"] *= factors
    if "risks" in arrays:
        arrays["risks"] *= factors[:, None]
    # The totals are not known by class. Reweighting adds at most half a person's variance for each.
    total_scales = _PERSON_TOTALS * math.sqrt(1 + len(sizes) / 2)
    noise = rng.normal(0, stddev, sum(values.size for values in arrays.values()))
    return _with_cell_noise(arrays, noise, total_scales)

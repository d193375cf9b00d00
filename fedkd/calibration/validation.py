"""Select and calibrate a student from sums over the clients' own samples.

The candidates are the blends softmax(a · current + b · first) of the logits of the current student
and of student 0. One grid of held-out losses thus gives the weight of each model and, as a + b, the
inverse temperature. All values are additive, so that secure aggregation can sum them.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array, median_by_weight, softmax
from fedkd.calibration.scaling import match_prior
from fedkd.columns.cells import row_blocks
from fedkd.errors import ReleaseError

VALIDATION_FRACTION = 0.1
MIN_HELD_OUT_SAMPLES = 20  # of a group, or of sampled clients, to measure a small gain
_BLOCK_SIZE = 1024  # samples
SCALES = np.linspace(0, 1.8, 13)  # the values of a and of b
UNIT_SCALE = np.abs(SCALES - 1).argmin()  # the index of the value closest to 1
TOTAL_SCALE_STD = 0.25  # Gaussian prior that keeps a + b near 1 on small samples
MAX_LOSS = 10.0  # in nats per sample, so that one wrong label cannot decide
MAX_MEAN_DIFFERENCE = 1.0  # the strict bound on a client's loss, in nats per held-out sample
NEGLIGIBLE_FRACTION = 0.01  # of the loss
NEGLIGIBLE_GAIN = 0.05  # in nats per sample of the smallest group
SUBGROUP_SHARE = 0.05  # of the smallest group that is neither a class nor a client
NUM_REWEIGHTINGS = 10  # of the queries, for the intercepts. On images, 5 and 30 did as well.
UNITS = 16  # per nat and per sample, to which clients round their sums
_MAX_HELD_OUT_FRACTION = 5 * VALIDATION_FRACTION  # People with many samples can exceed the usual.

_CURRENT, _FIRST = np.meshgrid(SCALES, SCALES, indexing="ij")
_LOG_PRIOR = -np.square((_CURRENT + _FIRST - 1) / TOTAL_SCALE_STD) / 2
_LOG_PRIOR[0, 0] = -np.inf  # or a lying client could select a model that predicts nothing


def blend(current: FloatArray, first: FloatArray, scales: Sequence[float]) -> Float64Array:
    """Return a · current + b · first, for logits of shape (num_samples, num_classes)."""
    a, b = scales
    return np.asarray(a * current + b * first, np.float64)


def held_out_losses(current: FloatArray, first: FloatArray, labels: Int64Array) -> Float64Array:
    """Return the summed cross-entropy of each blend, in nats.

    Args:
        current: The current student's logits, shape (num_samples, num_classes).
        first: Student 0's logits, of the same shape.
        labels: Class indices, shape (num_samples,).

    Returns:
        Losses indexed by a and b, shape (len(SCALES), len(SCALES)).

    Example:
        >>> logits = np.array([[0.0, 2.0]])
        >>> held_out_losses(logits, logits, np.array([1]))[0, 0].round(3)  # no weight on either
        np.float64(0.693)
    """
    losses = np.zeros(_CURRENT.shape)
    for block in row_blocks(len(labels), _BLOCK_SIZE):
        # Samples come last, because NumPy is slow to reduce a short last axis.
        own, initial = (np.ascontiguousarray(logits[block].T) for logits in (current, first))
        rows = np.arange(own.shape[1])
        for index, scale in enumerate(SCALES):
            blends = scale * own + SCALES[:, None, None] * initial
            blends -= blends.max(axis=1, keepdims=True)
            nll = np.log(np.exp(blends).sum(axis=1)) - blends[:, labels[block], rows]
            losses[index] += np.minimum(nll, MAX_LOSS).sum(axis=1)
    return losses


@dataclass(frozen=True)
class ValidationSums:
    """A student's validation statistics, from one or more clients.

    Attributes:
        count: The number of held-out samples, shape (1,).
        losses: The result of :func:`held_out_losses` on them.
        observed: The class sizes of the training samples, with noise, shape (num_classes,).
        expected: The sums of the current student's and of student 0's probabilities over these
            samples, shape (2, num_classes).
    """

    count: Float64Array
    losses: Float64Array
    observed: Float64Array
    expected: Float64Array

    @classmethod
    def total(cls, parts: Iterable[ValidationSums]) -> ValidationSums:
        """Add up the sums of at least one client."""
        listed = list(parts)
        names = [field.name for field in fields(cls)]
        return cls(*(np.sum([getattr(part, name) for part in listed], axis=0) for name in names))

    @classmethod
    def median(cls, parts: Sequence[ValidationSums], weights: Float64Array) -> ValidationSums:
        """Return the total as if each client gained as much from each blend as the median client.

        A gain is measured from student 0, since the clients' losses differ more than the blends'.

        Args:
            parts: The sums of each client.
            weights: The clients' weights, shape (num_clients,).
        """
        total = cls.total(parts)
        counts = np.concatenate([part.count for part in parts])
        if not counts.any():
            return total
        losses = np.stack([part.losses for part in parts], axis=-1) / counts.clip(min=1)
        weights = weights * (counts > 0)
        first = losses[0, UNIT_SCALE]
        gains = median_by_weight(weights[None, None], first - losses)
        return replace(total, losses=total.count * (median_by_weight(weights, first) - gains))

    @staticmethod
    def shapes(num_classes: int) -> dict[str, tuple[int, ...]]:
        """Return the shape of each attribute, by name."""
        return {
            "count": (1,),
            "losses": (len(SCALES), len(SCALES)),
            "observed": (num_classes,),
            "expected": (2, num_classes),
        }

    def check(self, num_samples: int, noise: float) -> None:
        """Raise ``ReleaseError`` for sums that so many samples cannot have.

        Args:
            num_samples: The number of samples of the client, or of all clients in a total.
            noise: Standard deviation of the noise in each of ``observed``.
        """
        count = self.count.item()
        slack = 1 + len(self.observed) * 6 * noise  # for rounding and noise
        limits = {
            "count": count <= max(_MAX_HELD_OUT_FRACTION * num_samples, min(num_samples, slack)),
            "losses": 0 <= self.losses.min() <= self.losses.max() <= MAX_LOSS * count,
            "observed": np.abs(self.observed).sum() <= num_samples + slack,
            "expected": 0 <= self.expected.min() <= self.expected.sum() / 2 <= num_samples + slack,
        }
        for name, is_possible in limits.items():
            if not is_possible:
                message = "$key is impossible for the number of samples."
                raise ReleaseError(message, key=name, code="impossible_sums")

    def consistent_with(self, earlier: ValidationSums) -> ValidationSums:
        """Keep the gains, but take the count and student 0's loss from the client's earlier sums.

        An honest client changes neither. One that did could move :meth:`median` from one honest
        client's loss to another's, and so decide alone whether a round is kept.
        """
        shift = earlier.losses[0, UNIT_SCALE] - self.losses[0, UNIT_SCALE]
        return replace(self, count=earlier.count, losses=self.losses + shift)

    def bounded(self, first: ValidationSums, num_samples: int) -> ValidationSums:
        """Limit how strongly one client can favor or oppose a blend.

        Args:
            first: The same client's sums for student 0, from which the losses may differ by
                ``MAX_MEAN_DIFFERENCE`` per sample.
            num_samples: The client's size. Claiming to hold out more than the usual fraction of it
                gains no influence.
        """
        reference = first.losses[UNIT_SCALE, 0]
        limit = MAX_MEAN_DIFFERENCE * first.count
        losses = self.losses.clip(reference - limit, reference + limit)
        weight = min(1.0, VALIDATION_FRACTION * num_samples / max(first.count.item(), 1))
        return replace(self, count=weight * first.count, losses=weight * losses)

    @property
    def loss(self) -> float:
        """The *blend loss*: the blends' negative log marginal likelihood, in nats per sample.

        Unlike the grid's minimum, it does not reward a student for giving more blends to try.
        """
        evidence = scipy.special.logsumexp(_LOG_PRIOR - self.losses)
        return float((scipy.special.logsumexp(_LOG_PRIOR) - evidence) / max(self.count.item(), 1))

    @property
    def student_loss(self) -> float:
        """The current student's own log loss per held-out sample, at the scale closest to 1."""
        return float(self.losses[UNIT_SCALE, 0] / max(self.count.item(), 1))

    @property
    def scales(self) -> tuple[float, float]:
        """The posterior means of a and b, which are steadier than the best point of the grid."""
        posterior = scipy.special.softmax(_LOG_PRIOR - self.losses)
        return float((posterior * _CURRENT).sum()), float((posterior * _FIRST).sum())

    def without_first(self) -> ValidationSums:
        """Rule out every blend with student 0, so that :attr:`loss` is the current student's."""
        return replace(self, losses=np.where(_FIRST > 0, np.inf, self.losses))

    @property
    def blend_evidence(self) -> float:
        """The log Bayes factor of all blends against the current student alone, in nats.

        It is negative if student 0 adds too little to pay for the further weight to be fitted.
        """
        log_posterior = _LOG_PRIOR - self.losses
        logsumexp = scipy.special.logsumexp
        blends = logsumexp(log_posterior) - logsumexp(_LOG_PRIOR)
        return float(blends - (logsumexp(log_posterior[:, 0]) - logsumexp(_LOG_PRIOR[:, 0])))

    def residuals(self, scales: Sequence[float]) -> Float64Array:
        """Return the class sizes minus the two students' weighted predictions, (num_classes,)."""
        return np.asarray(self.observed - np.average(self.expected, axis=0, weights=scales))

    def negligible_gain(self, client_sizes: Collection[int]) -> float:
        """Return the decrease of :attr:`loss` below which another round is not worth its cost.

        That is ``NEGLIGIBLE_FRACTION`` of the loss. But a mean hides what a few samples gain, so it
        is at most ``NEGLIGIBLE_GAIN`` even if all of it belongs to the rarest class, the smallest
        client, or any ``SUBGROUP_SHARE`` of the data. It is 0 if too few samples of such a group
        are held out to show what it gains.

        Args:
            client_sizes: The number of samples of each client.
        """
        class_sizes = self.observed.clip(min=1)
        shares = class_sizes.min() / class_sizes.sum(), min(client_sizes) / sum(client_sizes)
        share = float(min(SUBGROUP_SHARE, *shares))
        is_measurable = share * self.count.item() >= MIN_HELD_OUT_SAMPLES
        return is_measurable * min(NEGLIGIBLE_FRACTION * self.loss, NEGLIGIBLE_GAIN * share)

    def intercepts(
        self,
        current: FloatArray,
        first: FloatArray,
        scales: Sequence[float],
        noise: Float64Array | float,
    ) -> Float64Array:
        """Fit intercepts with which the blend predicts the class sizes of the clients' samples.

        Queries only resemble these samples. ``expected`` shows by how much each student's mean
        prediction differs between the two, and the blend is assumed to lie in between.

        Clients measure ``expected`` at scale 1, and another scale moves the mean prediction by an
        amount that depends on the mix of classes. The queries are therefore first weighted toward
        the clients' mix, by multiplicative updates as in Saerens et al. (2002).

        Args:
            current: The current student's logits on queries, shape (num_samples, num_classes).
            first: Student 0's, of the same shape.
            scales: The weights a and b of the blend.
            noise: The standard error of ``observed``, shape (num_classes,) or a scalar.

        Returns:
            Offsets for the result of :func:`blend`, shape (num_classes,).
        """
        size = self.expected[0].sum()
        students = np.stack([softmax(logits) for logits in (current, first)])
        mixed = np.average(students, axis=0, weights=scales)
        wanted = np.average(self.expected, axis=0, weights=scales)
        weights = np.full(len(mixed), 1 / len(mixed))
        # Half a sample keeps each ratio near 1 for a class that neither student predicts.
        for _ in range(NUM_REWEIGHTINGS):
            weights *= mixed @ ((wanted + 0.5) / (size * (weights @ mixed) + 0.5))
            weights /= weights.sum()
        ratios = (size * (weights @ students) + 0.5) / (self.expected + 0.5)
        correction = np.exp(np.average(np.log(ratios), axis=0, weights=scales))
        prior = np.maximum(self.observed, 0.5) * correction
        probs = softmax(blend(current, first, scales))
        return match_prior(probs, prior, weights, prior_variance=(noise / max(size, 1)) ** 2)


Validation = Mapping[tuple[str, ...], ValidationSums]
"""The sums of each client, or of all clients in a secure sum."""

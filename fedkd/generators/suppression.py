"""Statistical disclosure control for statistics without DP noise.

These rules keep a message from determining a person's values. They are no formal guarantee, and
they do not prevent membership inference; ``benchmarks/quality/statistic_attacks.py`` measures both.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array, Int64Array

_TOLERANCE = 1e-6  # for sums of fractions of people


@dataclass(frozen=True)
class Suppression:
    """What a client withholds. All thresholds count people, not samples.

    They count only the client's own people, even under secure aggregation: a server that knows
    its peers' statistics can subtract them from the sum.

    Attributes:
        min_count: Every released class and histogram cell has no people or at least this many.
        min_word_count: The same for words, over all classes. A released word's count within one
            class may be smaller: suppressing those cost 3 to 6 points of accuracy on Banking77.
        people_per_dim: Second moments cover only blocks of features with this many people per
            feature. The Gram matrix of fewer samples than features reveals their span.
    """

    min_count: int = 5
    min_word_count: int = 3
    people_per_dim: int = 5

    def common_classes(self, labels: Int64Array, people: Int64Array) -> BoolArray:
        """Mark the samples of classes with enough people. All arrays have shape (num_samples,)."""
        sizes = {c: effective_people(people[labels == c]) for c in np.unique(labels).tolist()}
        return np.isin(labels, [c for c, n in sizes.items() if n >= self.min_count - _TOLERANCE])

    def merge_bins(self, num_people: AnyArray) -> Int64Array:
        """Merge neighboring bins until each is large enough, as in microaggregation.

        Args:
            num_people: People per ordered bin, shape (num_bins,).

        Returns:
            The bin to which each bin's samples move, shape (num_bins,): the mean of its run.
        """
        runs = np.zeros(len(num_people), np.int64)
        run = 0
        size = 0.0
        for index, count in enumerate(num_people.tolist()):
            runs[index] = run
            size += count
            if size >= self.min_count - _TOLERANCE:
                run += 1
                size = 0.0
        runs = runs.clip(max=max(run - 1, 0))  # The remainder joins the last complete run.
        sums = np.bincount(runs, num_people * np.arange(len(runs)))
        means = sums / np.bincount(runs, num_people).clip(_TOLERANCE)
        return np.asarray(np.rint(means)[runs], np.int64)

    def merge_categories(self, num_people: AnyArray) -> Int64Array:
        """Move small categories to the most frequent one. Both arrays have shape (num_cells,).

        Merely dropping them would not do: subtracting from the class size would restore them.
        """
        is_small = num_people < self.min_count - _TOLERANCE
        return np.where(is_small, num_people.argmax(), np.arange(len(num_people)))

    def gram(self, features: Float64Array, labels: Int64Array, people: Int64Array) -> Float64Array:
        """Return the Gram matrix, without the correlations that too few people support.

        Between blocks of features, the within-class covariance is replaced by zero. What remains
        there follows from the class sums. The server can thus add the matrices of clients with any
        block sizes, and gets a covariance matrix that is shrunk toward its diagonal.

        Args:
            features: Shape (num_samples, num_features).
            labels: Class indices, shape (num_samples,).
            people: Index of each sample's person, shape (num_samples,).

        Returns:
            A matrix of shape (num_features, num_features).
        """
        if not len(labels):
            return np.zeros((features.shape[1],) * 2)
        classes, index, counts = np.unique(labels, return_inverse=True, return_counts=True)
        # Each class mean uses up one person's degree of freedom.
        num_people = round(effective_people(people)) - len(classes)
        max_block = max(1, num_people // self.people_per_dim)
        varies = np.ptp(features, axis=0) > 0
        num_varying = max(1, int(varies.sum()))
        num_blocks = math.ceil(num_varying / max_block)
        blocks = (np.cumsum(varies) - 1) * num_blocks // num_varying
        weights = person_weights(people)
        is_binary = varies & ((features == features.min(0)) | (features == features.max(0))).all(0)
        features = self._merge_near_copies(features, weights, np.where(is_binary, blocks, -1))
        sums = np.zeros((len(classes), features.shape[1]))
        np.add.at(sums, index, features)
        between = sums.T @ (sums / counts[:, None])
        is_safe = np.outer(is_binary, is_binary) | ~self._has_small_support(features, weights)
        exact = features.T @ features + self._small_pair_shifts(features, weights, is_binary)
        return np.where(np.equal.outer(blocks, blocks) & is_safe, exact, between)

    def _merge_near_copies(
        self, features: Float64Array, weights: Float64Array, blocks: Int64Array
    ) -> Float64Array:
        """Make two-valued features equal, or opposite, if only a few people tell them apart.

        The difference of their rows of the Gram matrix would be those people's other features.
        ``blocks`` has the block of each two-valued feature, and -1 for the others.
        """
        binary = np.flatnonzero(blocks >= 0)
        low = features[:, binary].min(axis=0)
        high = features[:, binary].max(axis=0)
        is_high = features[:, binary] == high
        both = (is_high.T * weights) @ is_high
        unequal = np.add.outer(np.diag(both), np.diag(both)) - 2 * both
        equal = weights.sum() - unequal
        is_near = np.minimum(equal, unequal) < self.min_count - _TOLERANCE
        is_near &= np.equal.outer(blocks[binary], blocks[binary])
        merged = features.copy()
        is_original = np.zeros(len(binary), bool)
        for index, column in enumerate(binary):
            originals = np.flatnonzero(is_near[index] & is_original)
            is_original[index] = not len(originals)
            if len(originals):
                source = originals[0]
                is_opposite = equal[index, source] < unequal[index, source]
                is_raised = is_high[:, source] ^ is_opposite
                merged[:, column] = np.where(is_raised, high[index], low[index])
        return merged

    def _has_small_support(self, features: Float64Array, weights: Float64Array) -> BoolArray:
        """Mark the pairs of features in which only a few people have two unusual values.

        If one person alone activates a sparse feature, its row of the Gram matrix is a multiple of
        that person's features, however many others there are.
        """
        is_unusual = (features != np.quantile(features, 0.5, axis=0, method="lower")).astype(float)
        support = (is_unusual.T * weights) @ is_unusual
        return np.asarray((support > 0) & (support < self.min_count - _TOLERANCE))

    def _small_pair_shifts(
        self, features: Float64Array, weights: Float64Array, is_binary: BoolArray
    ) -> Float64Array:
        """Return the change of the Gram matrix that empties small cells of 2 × 2 tables.

        For two features with two values each, one entry and the histograms give all four cells.
        """
        low = features.min(axis=0)
        high = features.max(axis=0)
        binary = np.flatnonzero(is_binary)
        is_high = (features[:, binary] == high[binary]).astype(np.float64)

        def smallest_cells(unit: Float64Array) -> tuple[Float64Array, Float64Array]:
            """Return the smaller of the concordant cells, and of the discordant ones."""
            both = (is_high.T * unit) @ is_high
            margins = np.diag(both)
            neither = unit.sum() - np.add.outer(margins, margins) + both
            return np.minimum(both, neither), np.minimum.outer(margins, margins) - both

        concordant, discordant = smallest_cells(weights)
        down, up = smallest_cells(np.ones(len(weights)))
        is_small = np.minimum(concordant, discordant) < self.min_count - _TOLERANCE
        counts = np.where(concordant < discordant, -down, up) * is_small
        gaps = (high - low)[binary]
        shifts = np.zeros((len(low), len(low)))
        shifts[np.ix_(binary, binary)] = counts * np.outer(gaps, gaps)
        return shifts


DEFAULT_SUPPRESSION = Suppression()


def effective_people(people: Int64Array) -> float:
    """Count the people in an array of shape (num_samples,) as Kish's effective sample size.

    It is their number if all have equally many samples, and near 1 if one dominates every sum.
    """
    counts = np.unique(people, return_counts=True)[1]
    return float(counts.sum() ** 2 / np.square(counts).sum())


def person_weights(people: Int64Array, labels: Int64Array | None = None) -> Float64Array:
    """Give each person a total weight of 1, or of 1 per class. All shapes are (num_samples,).

    The weights of any set of samples (of one class) sum to at most its number of people.
    """
    keys = people if labels is None else people * (labels.max(initial=0) + 1) + labels
    _, index, counts = np.unique(keys, return_inverse=True, return_counts=True)
    return np.asarray(1 / counts[index])

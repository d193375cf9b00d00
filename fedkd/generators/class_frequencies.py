"""The class frequencies that a client reports with its open-set odds."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.generators.perturbation import COUNT_NOISE, Perturbation


def noisy_frequencies(
    counts: AnyArray, perturbation: Perturbation, rows_per_person: AnyArray | float = 1.0
) -> Float64Array:
    """Return unbiased class frequencies, from which the exact total restores no count.

    From the smallest class up, each takes a Beta-distributed share of what is left (Connor and
    Mosimann, JASA 64, 1969). The shares are independent and have the true means, so their products
    are unbiased. Clipped Gaussian noise would not be: it would give teachers classes that they have
    never seen. An empty class thus stays empty, as the teacher's predictions show anyway.

    Args:
        counts: Samples per class, not all zero, shape (num_classes,).
        perturbation: The client's source of noise. The order of the classes and any empty ones do
            not affect the noise, so a server cannot get a second noise draw by changing them.
        rows_per_person: The result of :func:`typical_rows_per_person`, shape (num_classes,).

    Returns:
        Frequencies that sum to 1, shape (num_classes,). The noise in a class has a standard
        deviation of about ``COUNT_NOISE`` people, or less if there are only a few people in all.

    Example:
        >>> frequencies = noisy_frequencies(np.array([164, 3, 0]), Perturbation(b"secret"))
        >>> bool(0 < frequencies[1] < 0.1), float(frequencies[2])
        (True, 0.0)
    """
    ascending = np.argsort(counts, kind="stable")
    present = ascending[counts[ascending] > 0]
    sizes = counts[present].astype(np.float64)
    stddevs = COUNT_NOISE * np.broadcast_to(rows_per_person, counts.shape)[present]
    normal, _ = perturbation.normal("class frequencies", np.stack([sizes, stddevs]))
    own = sizes[:-1]
    rest = sizes.sum() - own.cumsum()
    concentration = own * rest / stddevs[:-1] ** 2
    mean = own / (own + rest)
    quantiles = scipy.special.ndtr(normal[:-1])
    shares = scipy.special.betaincinv(concentration * mean, concentration * (1 - mean), quantiles)
    frequencies = np.zeros(len(counts))
    frequencies[present] = np.append(shares, 1) * np.append(1, np.cumprod(1 - shares))
    return frequencies


def typical_rows_per_person(
    labels: Int64Array, groups: Sequence[str], num_classes: int
) -> Float64Array:
    """Return each class's size divided by its effective number of people (Kish, 1965).

    Args:
        labels: Class indices, shape (num_samples,).
        groups: The ID of each sample's person, shape (num_samples,).
        num_classes: Number of classes.

    Returns:
        Values of at least 1, shape (num_classes,).

    Example:
        >>> typical_rows_per_person(np.array([0, 0, 1, 1]), ["ann", "bob", "cy", "cy"], 2)
        array([1., 2.])
    """
    typical = np.ones(num_classes)
    people = np.asarray(groups)
    for label in np.unique(labels):
        _, rows = np.unique(people[labels == label], return_counts=True)
        typical[label] = rows @ rows / rows.sum()
    return typical

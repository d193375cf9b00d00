"""Bound the contribution of a person with several records, for person-level DP.

A person contributes the mean of their records' contributions, so the sensitivity and the noise are
those of record-level DP. Adding or removing a person changes a sum by at most one record's norm.
So does adding or removing one of a person's n ≥ 2 records, which moves their mean by at most 2/n of
that norm. A person-level release is therefore record-level too, and the two kinds compose.
"""

import math
from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.samples import Samples, encode_groups, hash_texts
from fedkd.errors import PolicyError
from fedkd.federation.releases.statistic import PREDICTIONS

RECORDS_PER_PERSON = 4  # Even, so that none of several records has more than half of the weight.


def missing_groups_error() -> PolicyError:
    """Build the refusal of a client that cannot tell which records belong to one person."""
    message = "Person-level DP needs $key, the column that identifies a person."
    hint = "Set it in the [data] table of client.toml."
    return PolicyError(message, key="data.group_column", code="missing_key", hint=hint)


def person_weights(groups: Sequence[str], num_samples: int) -> Float64Array:
    """Return weights of shape (num_samples,) that sum to 1 for each person.

    Raises:
        PolicyError: If ``groups`` does not have the ID of each sample's person.

    Example:
        >>> person_weights(["ann", "bob", "ann"], 3)
        array([0.5, 1. , 0.5])
    """
    people = _encode_people(groups, num_samples)
    return np.asarray(1 / np.bincount(people)[people])


def sum_over_people(
    compute: Callable[[Samples], Int64Array], data: Samples, sensitivity: float
) -> Int64Array:
    """Turn any statistic with a record-level sensitivity into one with that person-level one.

    Proof. ``compute`` sees exactly k = ``RECORDS_PER_PERSON`` rows of each person, so a person
    changes its result by at most k times the sensitivity. Removing one of several records replaces
    at most k/2 rows, which is no more. The result is divided by k. Rounding changes each of the m
    differences by at most 1, which adds at most √m to the norm, so it is first shrunk by that much.

    Args:
        compute: Returns integers of shape (num_values,), which adding or removing one row changes
            by at most ``sensitivity`` in L2 norm.
        data: The records, with the ID of each one's person.
        sensitivity: That bound.

    Returns:
        Integers of shape (num_values,), in which each person counts as 1 − √m / ``sensitivity``
        records.

    Raises:
        PolicyError: If ``data`` has no IDs, or the statistic has too many values to be rounded.
    """
    total = compute(data.select(_representative_rows(data)))
    weight = 1 - math.ceil(math.sqrt(total.size)) / sensitivity
    if weight <= 0:
        message = "A statistic of $value values is too large for person-level DP."
        raise PolicyError(message, value=total.size, code="statistic_too_large")
    return np.asarray(np.rint(total * (weight / RECORDS_PER_PERSON)), np.int64)


def shuffle_records(data: Samples) -> Int64Array:
    """Return a permutation of the samples in which no two records' order depends on a third."""
    copies: Counter[tuple[str, int, str]] = Counter()
    keys = []
    for record in zip(data.group, data.label.tolist(), data.inputs.content_keys(), strict=True):
        copies[record] += 1
        keys.append(repr((*record, copies[record])))
    return np.argsort(hash_texts(keys, 0, "records of a person"), kind="stable")


def _representative_rows(data: Samples) -> Int64Array:
    """Return ``RECORDS_PER_PERSON`` row indices of each person, repeating those who have fewer."""
    people = _encode_people(data.group, len(data))
    order = np.arange(len(people))
    if PREDICTIONS not in data.columns:  # Those come without their inputs, and already shuffled.
        order = shuffle_records(data)
    by_person = order[np.argsort(people[order], kind="stable")]
    counts = np.bincount(people)[:, None]
    starts = np.cumsum(counts, axis=0) - counts
    return np.asarray(by_person[starts + np.arange(RECORDS_PER_PERSON) % counts].ravel())


def _encode_people(groups: Sequence[str], num_samples: int) -> Int64Array:
    if len(groups) != num_samples:
        raise missing_groups_error()
    return encode_groups(groups)

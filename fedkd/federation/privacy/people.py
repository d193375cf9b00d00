"""Bound the contribution of a person with several records, for person-level DP.

A person contributes the mean of their records' contributions, so the sensitivity and the noise are
those of record-level DP. Adding or removing a person changes a sum by at most one record's norm.
So does adding or removing one of a person's n ≥ 2 records, which moves their mean by at most 2/n of
that norm. A person-level release is therefore record-level too, and the two kinds compose.
"""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.samples import encode_groups, hash_texts
from fedkd.data.types import to_inputs
from fedkd.errors import PolicyError
from fedkd.federation.releases.statistic import PrivateData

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
    compute: Callable[[PrivateData], Int64Array], data: PrivateData, sensitivity: float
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
    total = compute(_select(data, _representative_rows(data)))
    weight = 1 - math.ceil(math.sqrt(total.size)) / sensitivity
    if weight <= 0:
        message = "A statistic of $value values is too large for person-level DP."
        raise PolicyError(message, value=total.size, code="statistic_too_large")
    return np.asarray(np.rint(total * (weight / RECORDS_PER_PERSON)), np.int64)


def shuffle_records(
    inputs: Sequence[Any], labels: Sequence[int], groups: Sequence[str]
) -> Int64Array:
    """Return a permutation in which no two records' order depends on a third, shape (num_samples,).

    Args:
        inputs: The private samples.
        labels: Their class indices.
        groups: The ID of each sample's person.
    """
    copies: Counter[tuple[str, int, str]] = Counter()
    keys = []
    for record in zip(groups, labels, to_inputs(inputs).content_keys(), strict=True):
        copies[record] += 1
        keys.append(repr((*record, copies[record])))
    return np.argsort(hash_texts(keys, 0, "records of a person"), kind="stable")


def _representative_rows(data: PrivateData) -> Int64Array:
    """Return ``RECORDS_PER_PERSON`` row indices of each person, repeating those who have fewer."""
    people = _encode_people(data.groups, len(data.labels))
    order = np.arange(len(people))
    if len(data.inputs):  # A student's test predictions come without inputs, and shuffled.
        order = shuffle_records(data.inputs, data.labels.tolist(), data.groups)
    by_person = order[np.argsort(people[order], kind="stable")]
    counts = np.bincount(people)[:, None]
    starts = np.cumsum(counts, axis=0) - counts
    return np.asarray(by_person[starts + np.arange(RECORDS_PER_PERSON) % counts].ravel())


def _select(data: PrivateData, rows: Int64Array) -> PrivateData:
    return replace(
        data,
        inputs=to_inputs(data.inputs)[rows] if len(data.inputs) else data.inputs,
        labels=data.labels[rows],
        groups=[data.groups[row] for row in rows.tolist()],
        predictions=None if data.predictions is None else data.predictions[rows],
    )


def _encode_people(groups: Sequence[str], num_samples: int) -> Int64Array:
    if len(groups) != num_samples:
        raise missing_groups_error()
    return encode_groups(groups)

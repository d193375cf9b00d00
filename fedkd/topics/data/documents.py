"""Tokenized documents, as every source of a topic corpus gives them, and their classes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.readers.cleaning import match_class_names, sort_class_names
from fedkd.errors import DataError, expected, one_of

SPLITS = ("train", "val", "test")


@dataclass(frozen=True)
class TokenizedDocuments:
    """Documents as words in their order, one entry a document in every field up to ``labels``.

    Attributes:
        tokens: the words of each document.
        splits: 'train', 'val' or 'test'.
        origins: file and row (from 1) where a document stands.
        labels: classes as indices of ``class_names``, (documents,) int64, -1 unknown; None where
            the source has no classes.
        class_names: names of the classes.
        warnings: what the source had to say.
        topics: the true topic-word distributions (topics, words) where they are known.
    """

    tokens: tuple[tuple[str, ...], ...]
    splits: tuple[str, ...]
    origins: tuple[tuple[str, int], ...]
    labels: Int64Array | None
    class_names: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    topics: Float64Array | None = None


def encode_labels(
    labels: Sequence[str], declared: Sequence[str] | None, origins: Sequence[tuple[str, int]]
) -> tuple[Int64Array, tuple[str, ...]]:
    """Return each document's class index (-1 where it has no label) and the class names.

    Raises :class:`DataError` naming the row of a class that is not declared.
    """
    known = match_class_names(labels, declared)
    names = tuple(declared) if declared is not None else sort_class_names(known)
    index_of = {"": -1} | {label: names.index(name) for label, name in known.items()}
    for label, (file, row) in zip(labels, origins, strict=True):
        if label not in index_of:
            relation = f"be one of the {len(names)} declared classes"
            remedy = f"{one_of(label, names)}, or correcting labels.json"
            raise DataError(expected(f"label of row {row} of {file}", label, relation, remedy))
    return np.array([index_of[label] for label in labels], np.int64), names

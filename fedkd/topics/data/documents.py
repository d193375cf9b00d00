"""Tokenized documents, the common output format of all topic corpus readers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.readers.cleaning import match_class_names, sort_class_names
from fedkd.errors import DataError, closest

SPLITS = ("train", "val", "test")


@dataclass(frozen=True)
class TokenizedDocuments:
    """Tokenized documents before vocabulary filtering.

    Attributes:
        tokens: Tokens of each document, in order.
        splits: 'train', 'val' or 'test' for each document.
        origins: Source file and 1-based row number of each document.
        labels: Class indices (-1 if unknown), shape (num_docs,), or None for an unlabeled source.
        class_names: Class names.
        warnings: Warnings from reading the source.
        topics: True topic-word distributions if known, shape (num_topics, vocab_size).
        sources: Name of each document's source. Empty for a preprocessed corpus.
    """

    tokens: tuple[tuple[str, ...], ...]
    splits: tuple[str, ...]
    origins: tuple[tuple[str, int], ...]
    labels: Int64Array | None
    class_names: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    topics: Float64Array | None = None
    sources: tuple[str, ...] = ()


def concat_documents(parts: Sequence[TokenizedDocuments]) -> TokenizedDocuments:
    """Join the documents of several sources, matching their classes by name.

    The result is unlabeled unless every source has labels.
    """
    names = tuple(dict.fromkeys(name for part in parts for name in part.class_names))
    labels = []
    for part in parts:
        if part.labels is not None:
            # The last entry maps an unknown label, -1, to itself.
            new_index = np.array([*map(names.index, part.class_names), -1], np.int64)
            labels.append(new_index[part.labels])
    labeled = len(labels) == len(parts)
    return TokenizedDocuments(
        tokens=tuple(row for part in parts for row in part.tokens),
        splits=tuple(split for part in parts for split in part.splits),
        origins=tuple(origin for part in parts for origin in part.origins),
        labels=np.concatenate(labels) if labeled else None,
        class_names=names if labeled else (),
        warnings=tuple(warning for part in parts for warning in part.warnings),
        sources=tuple(source for part in parts for source in part.sources),
    )


def encode_labels(
    labels: Sequence[str], declared: Sequence[str] | None, origins: Sequence[tuple[str, int]]
) -> tuple[Int64Array, tuple[str, ...]]:
    """Return each document's class index (-1 if unlabeled) and the class names.

    Raises:
        DataError: If a label is not a declared class.
    """
    matched = match_class_names(labels, declared)
    names = tuple(declared) if declared is not None else sort_class_names(matched)
    index_of = {"": -1} | {label: names.index(name) for label, name in matched.items()}
    for label, (file, row) in zip(labels, origins, strict=True):
        if label not in index_of:
            raise DataError(
                f"The label $value in row {row} of {file} is not a declared class.",
                code="unknown_label",
                value=label,
                suggestion=closest(label, names),
                hint=f"Add it to labels.json or use one of: {', '.join(names)}.",
            )
    return np.array([index_of[label] for label in labels], np.int64), names

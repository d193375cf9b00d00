"""Tokenized documents, and their OCTIS directory format (Terragni et al., EACL 2021)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.readers.cleaning import match_class_names, sort_class_names, to_class_name
from fedkd.data.readers.sources import read_class_names
from fedkd.errors import DataError, closest

SPLITS = ("train", "val", "test")
CORPUS_FILE = "corpus.tsv"
VOCABULARY_FILE = "vocabulary.txt"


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


def is_octis(folder: Path) -> bool:
    """Return whether a directory contains an OCTIS ``corpus.tsv`` file."""
    return (folder / CORPUS_FILE).is_file()


def read_octis(
    folder: Path, name: str, declared: Sequence[str] | None = None
) -> tuple[TokenizedDocuments, tuple[str, ...]]:
    """Read the documents and the vocabulary (in file order) of an OCTIS directory.

    ``corpus.tsv`` has no header. Its columns are the preprocessed text, an optional split (train,
    val or test; train by default) and an optional label.

    Args:
        folder: Directory with corpus.tsv, vocabulary.txt and optionally labels.json.
        name: Name of the directory in error messages.
        declared: Class names for integer labels. Overrides labels.json.

    Raises:
        DataError: If a file is missing or malformed.
    """
    vocabulary = _read_vocabulary(folder / VOCABULARY_FILE, f"{name}/{VOCABULARY_FILE}")
    origin = f"{name}/{CORPUS_FILE}"
    lines = _read_lines(folder / CORPUS_FILE, origin)
    rows = [[_unquote(field) for field in line.split("\t")] for line in lines]
    origins = tuple((origin, number) for number in range(1, len(rows) + 1))
    splits = tuple(_parse_split(row, number, origin) for number, row in enumerate(rows, start=1))
    values = [to_class_name(row[2]) if len(row) > 2 else "" for row in rows]
    labels: Int64Array | None = None
    names: tuple[str, ...] = ()
    if any(values):
        file = folder / "labels.json"
        declared = declared or (read_class_names(file) if file.is_file() else None)
        labels, names = encode_labels(values, declared, origins)
    tokens = tuple(tuple(row[0].split()) for row in rows)
    return TokenizedDocuments(tokens, splits, origins, labels, names), vocabulary


def _read_vocabulary(file: Path, origin: str) -> tuple[str, ...]:
    if not file.is_file():
        raise DataError(f"{origin} is missing. It must list one word per line.", code="not_found")
    words = tuple(word for word in (line.strip() for line in _read_lines(file, origin)) if word)
    if len(set(words)) != len(words):
        repeated = next(word for index, word in enumerate(words) if word in words[:index])
        raise DataError(f"{origin} lists $value twice.", value=repeated, code="duplicate_word")
    return words


def _read_lines(file: Path, origin: str) -> list[str]:
    try:
        text = file.read_text(encoding="utf-8-sig")
    except UnicodeDecodeError as error:
        raise DataError(f"{origin} must be encoded as UTF-8.", code="bad_encoding") from error
    # str.splitlines would also split at Unicode separators inside a document.
    lines = text.replace("\r\n", "\n").split("\n")
    lines = lines[:-1] if lines[-1] == "" else lines
    if not lines:
        raise DataError(f"{origin} is empty.", code="empty_file")
    return lines


def _unquote(field: str) -> str:
    """Remove the CSV quoting that pandas adds to some fields."""
    quoted = len(field) > 1 and field[0] == field[-1] == '"'
    return field[1:-1].replace('""', '"') if quoted else field


def _parse_split(row: Sequence[str], number: int, origin: str) -> str:
    split = row[1].strip() if len(row) > 1 else "train"
    if split not in SPLITS:
        raise DataError(
            f"The split in row {number} of {origin} must be train, val or test, got $value.",
            code="unknown_split",
            value=split,
            hint="Use three tab-separated columns: text, split and label.",
        )
    return split

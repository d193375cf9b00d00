"""A corpus of documents, and the OCTIS directory format (Terragni et al., EACL 2021)."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import BoolArray, Int64Array
from fedkd.data.readers.cleaning import match_class_names, sort_class_names, to_class_name
from fedkd.data.readers.sources import read_class_names
from fedkd.data.samples import Samples, concat_datasets, format_truncated
from fedkd.data.types.text import TextPairs
from fedkd.errors import DataError, Notice, closest

SPLITS = ("train", "val", "test")
CORPUS_FILE = "corpus.tsv"
VOCABULARY_FILE = "vocabulary.txt"


@dataclass(frozen=True)
class TopicCorpus:
    """The documents of one or more sources.

    Attributes:
        samples: Raw texts, or pairs of a text and its preprocessed words. The label of an unlabeled
            document is -1. Its domain is the name of its source, or "" in a preprocessed corpus.
        class_names: Class names, or none for an unlabeled corpus.
        is_test: Whether each document is in its source's test split, shape (num_docs,).
        warnings: Warnings from reading the sources.
    """

    samples: Samples
    class_names: tuple[str, ...]
    is_test: BoolArray
    warnings: tuple[str, ...] = ()


def concat_corpora(parts: Sequence[TopicCorpus]) -> TopicCorpus:
    """Join the documents of several sources, matching their classes by name."""
    names = tuple(dict.fromkeys(name for part in parts for name in part.class_names))
    # The last entry of each lookup table maps an unknown label, -1, to itself.
    labels = [np.array([*map(names.index, p.class_names), -1])[p.samples.label] for p in parts]
    samples = concat_datasets(p.samples for p in parts).with_columns(label=np.concatenate(labels))
    is_test = np.concatenate([part.is_test for part in parts])
    return TopicCorpus(samples, names, is_test, tuple(w for part in parts for w in part.warnings))


def as_preprocessed(documents: Sequence[Sequence[str]]) -> TextPairs:
    """Pair each document's words with themselves, since it has no other text to embed."""
    return TextPairs((text, text) for text in map(" ".join, documents))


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


def read_octis(folder: Path, name: str, declared: Sequence[str] | None = None) -> TopicCorpus:
    """Read the documents of an OCTIS directory, without the words that its vocabulary lacks.

    ``corpus.tsv`` has no header. Its columns are the preprocessed text, an optional split (train,
    val or test; train by default) and an optional label.

    Args:
        folder: Directory with corpus.tsv, vocabulary.txt and optionally labels.json.
        name: Name of the directory in error messages.
        declared: Class names for integer labels. Overrides labels.json.

    Raises:
        DataError: If a file is missing or malformed.
    """
    if not (folder / VOCABULARY_FILE).is_file():
        message = f"{name}/{VOCABULARY_FILE} is missing. It must list one word per line."
        raise DataError(message, code="not_found")
    listed = _read_lines(folder / VOCABULARY_FILE, f"{name}/{VOCABULARY_FILE}")
    vocabulary = set(map(str.strip, listed))
    origin = f"{name}/{CORPUS_FILE}"
    lines = _read_lines(folder / CORPUS_FILE, origin)
    rows = [[_unquote(field) for field in line.split("\t")] for line in lines]
    origins = tuple((origin, number) for number in range(1, len(rows) + 1))
    splits = tuple(_parse_split(row, number, origin) for number, row in enumerate(rows, start=1))
    values = [to_class_name(row[2]) if len(row) > 2 else "" for row in rows]
    file = folder / "labels.json"
    declared = declared or (read_class_names(file) if file.is_file() else None)
    labels, names = encode_labels(values, declared if any(values) else None, origins)
    words = [[word for word in row[0].split() if word in vocabulary] for row in rows]
    kept = np.flatnonzero(list(map(len, words)))
    empty = [number for number, row in enumerate(words, 1) if not row]
    text = (
        f"Dropped the documents of {origin} without a known word (rows {format_truncated(empty)})."
    )
    warnings = (Notice(text, code="short_documents", count=len(empty)),) if empty else ()
    samples = Samples.of(as_preprocessed(words), labels).select(kept)
    return TopicCorpus(samples, names, np.array(splits)[kept] == "test", warnings)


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

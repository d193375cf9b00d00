"""Folders in the layout of OCTIS (Terragni et al., EACL 2021): corpus.tsv and vocabulary.txt."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedkd._utils.arrays import Int64Array
from fedkd.data.readers.cleaning import to_class_name
from fedkd.data.readers.sources import read_class_names
from fedkd.errors import DataError, expected
from fedkd.topics.data.documents import SPLITS, TokenizedDocuments, encode_labels

CORPUS_FILE, VOCABULARY_FILE = "corpus.tsv", "vocabulary.txt"


def is_octis(folder: Path) -> bool:
    """Return whether a folder holds corpus.tsv."""
    return (folder / CORPUS_FILE).is_file()


def read_octis(
    folder: Path, name: str, declared: Sequence[str] | None = None
) -> tuple[TokenizedDocuments, tuple[str, ...]]:
    """Return the documents of an OCTIS folder and its vocabulary in the file's order.

    ``corpus.tsv`` has no header: preprocessed words, and perhaps a partition (train, val, test) and
    a class, with tabs between them; documents without a partition are training documents.

    Args:
        folder: holds corpus.tsv, vocabulary.txt and perhaps labels.json.
        name: what messages call the folder.
        declared: class names that integers index, instead of those in labels.json.

    Raises:
        DataError: a file is missing or malformed; the line is named.
    """
    vocabulary = _read_vocabulary(folder / VOCABULARY_FILE, f"{name}/{VOCABULARY_FILE}")
    origin = f"{name}/{CORPUS_FILE}"
    lines = _lines(folder / CORPUS_FILE, origin)
    rows = [[_unquoted(field) for field in line.split("\t")] for line in lines]
    origins = tuple((origin, number) for number in range(1, len(rows) + 1))
    splits = tuple(_split(row, number, origin) for number, row in enumerate(rows, start=1))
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
        raise DataError(
            expected("topic corpus", origin, "exist beside corpus.tsv", "one word a line in it")
        )
    words = tuple(word for word in (line.strip() for line in _lines(file, origin)) if word)
    if len(set(words)) != len(words):
        repeated = next(word for index, word in enumerate(words) if word in words[:index])
        raise DataError(
            expected(f"word in {origin}", repeated, "be there once", "removing the other")
        )
    return words


def _lines(file: Path, origin: str) -> list[str]:
    try:
        text = file.read_text(encoding="utf-8-sig")
    except UnicodeDecodeError as error:
        raise DataError(expected("topic corpus", origin, "be UTF-8", "converting it")) from error
    # str.splitlines would also break lines at characters that a document may hold.
    lines = text.replace("\r\n", "\n").split("\n")
    lines = lines[:-1] if lines[-1] == "" else lines
    if not lines:
        raise DataError(expected("topic corpus", origin, "hold lines", "a file that is not empty"))
    return lines


def _unquoted(field: str) -> str:
    """Return a field without the quotes that pandas writes around some."""
    quoted = len(field) > 1 and field[0] == field[-1] == '"'
    return field[1:-1].replace('""', '"') if quoted else field


def _split(row: Sequence[str], number: int, origin: str) -> str:
    split = row[1].strip() if len(row) > 1 else "train"
    if split not in SPLITS:
        raise DataError(
            expected(
                f"partition in row {number} of {origin}",
                split,
                f"be one of {', '.join(SPLITS)}",
                "words TAB partition TAB class",
            )
        )
    return split

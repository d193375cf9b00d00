"""Load a topic modeling corpus from raw texts, an OCTIS directory or the synthetic generator."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from fedkd._utils.files import list_files
from fedkd.data.catalog.download import fetch_dataset
from fedkd.data.catalog.recipes import find_dataset, load_catalog
from fedkd.data.config import BaseReaderConfig
from fedkd.data.readers.sources import (
    ResolvedSource,
    Source,
    read_each,
    resolve_sources,
)
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.samples import concat_datasets
from fedkd.data.split.given import read_splits
from fedkd.data.types.image_paths import refuse_image_paths
from fedkd.data.unlabeled import find_unlabeled
from fedkd.errors import DataError, closest
from fedkd.topics.config import TopicsConfig
from fedkd.topics.data.documents import (
    CORPUS_FILE,
    VOCABULARY_FILE,
    TopicCorpus,
    concat_corpora,
    encode_labels,
    is_octis,
    read_octis,
)
from fedkd.topics.data.generated import NAME, generate_topic_corpus
from fedkd.topics.data.words import check_stop_words

CorpusSource = str | Sequence[str] | dict[str, str]

DEFAULT_LABEL_COLUMN = "label"
_SPLITS = ("train", "validation", "test")


def document_columns(data: BaseReaderConfig, words_column: str | None) -> ColumnNames:
    """Return the columns of unlabeled documents. With their own words, they are read as pairs."""
    if words_column == data.text_column:
        message = "$key is $value, which is also the text column."
        hint = "Copy the words to a column of their own, or remove this key."
        raise DataError(message, key="topics.words_column", value=words_column, hint=hint)
    return ColumnNames(
        data.text_column,
        label_required=False,
        delimiter=data.delimiter,
        on_bad_rows=data.on_bad_rows,
        group=data.group_column,
        input_type="pair" if words_column else None,
        inputs=(data.text_column, words_column) if words_column else (),
    )


@contextmanager
def blame_columns(words_column: str | None) -> Iterator[None]:
    """Name the keys of a topic scenario in errors about a pair of :func:`document_columns`."""
    try:
        yield
    except DataError as error:
        if error.key == "data.input_columns":
            error.key = "topics.words_column" if error.value == words_column else "data.text_column"
        raise


def load_corpus(
    source: CorpusSource,
    data: BaseReaderConfig,
    topics: TopicsConfig,
    seed: int = 0,
    *,
    is_public: bool = False,
) -> TopicCorpus:
    """Load the documents of a topic scenario, with any labels.

    Args:
        source: ``generated:topics``, the path or catalog name of an OCTIS directory, or the path of
            a CSV, JSONL or Parquet file or of a directory of such files. Raw texts can also be a
            list of such paths, or a table of files by split.
        data: The columns and parsing options of raw texts. The default label column is optional.
        topics: Names any column with the documents' words, and their stop words.
        seed: Random seed of the synthetic corpus.
        is_public: Whether these are public documents, whose texts may have any heading.

    Raises:
        DataError: If the source cannot be read, or a column is missing.
    """
    folder = _octis_dir(source) if isinstance(source, str) and source != NAME else None
    if source != NAME and folder is None:
        columns = replace(document_columns(data, topics.words_column), label=data.label_column)
        with blame_columns(topics.words_column):
            sources = [replace(found, finds_text=is_public) for found in _resolve_raw(source)]
            contents = read_each(sources, partial(read_splits, columns=columns, splits=_SPLITS))
            tables = [table for content in contents for table in content.tables.values()]
            markers = find_unlabeled(
                set[str]().union(*(table.label or () for table in tables)) - {""},
                declared=[name for content in contents for name in content.class_names or ()],
            )
            parts = {content.name: _to_corpus(content, columns, markers) for content in contents}
        corpus = concat_corpora(list(parts.values()))
        texts = {name: part.samples.inputs for name, part in parts.items()}
        warnings = check_stop_words(topics.preprocessing, texts)
        return replace(corpus, warnings=(*corpus.warnings, *warnings))
    for key, value in (
        ("data.group_column", data.group_column),
        ("topics.words_column", topics.words_column),
    ):
        if value:
            message = "$key is $value, but a preprocessed corpus has no named columns."
            raise DataError(message, key=key, value=value, hint="Remove it, or use a CSV file.")
    if folder is None:
        return generate_topic_corpus(seed)
    entry = load_catalog().get(str(source))
    return read_octis(
        folder, str(source) if entry else folder.resolve().name, entry.labels if entry else None
    )


def corpus_files(source: CorpusSource) -> dict[str, Path]:
    """Return the files that :func:`load_corpus` reads, keyed by display name."""
    if source == NAME:
        return {}
    if isinstance(source, str) and (folder := _octis_dir(source)) is not None:
        return list_files(folder / name for name in (CORPUS_FILE, VOCABULARY_FILE, "labels.json"))
    files: dict[str, Path] = {}
    for resolved in _resolve_raw(source):
        files |= resolved.input_files(_SPLITS)
    return files


def _octis_dir(source: str) -> Path | None:
    folder = fetch_dataset(source) if source in load_catalog() else Path(source)
    folder = folder if folder.exists() else find_dataset(source) or folder
    return folder if is_octis(folder) else None


def _resolve_raw(source: CorpusSource) -> tuple[ResolvedSource, ...]:
    """Locate raw texts. A preprocessed corpus has its own vocabulary, so it cannot be joined."""
    for entry in () if isinstance(source, str | dict) else source:
        if entry == NAME or _octis_dir(entry):
            raise DataError(
                "$key lists $value, a preprocessed corpus that can only be used alone.",
                key="data.source",
                value=entry,
                hint="List CSV, JSONL or Parquet files, or give this corpus without a list.",
            )
    return resolve_sources(source)


def _to_corpus(content: Source, columns: ColumnNames, markers: Collection[str]) -> TopicCorpus:
    """Join all splits of one source of raw texts. The labels in ``markers`` count as missing."""
    tables = {split: content.tables[split] for split in _SPLITS if split in content.tables}
    refuse_image_paths(tables["train"].inputs, "data.source")
    if columns.label != DEFAULT_LABEL_COLUMN and tables["train"].label is None:
        raise DataError(
            f"$key is $value, but {content.name} has no such column.",
            key="data.label_column",
            value=columns.label,
            suggestion=closest(columns.label or "", tables["train"].columns),
            hint=f"Available columns: {', '.join(tables['train'].columns)}.",
        )
    origins = [(t.origin, number) for t in tables.values() for number in t.row_numbers]
    values = [label for t in tables.values() for label in t.label or [""] * len(t.inputs)]
    values = ["" if label in markers else label for label in values]
    labels, names = encode_labels(values, content.class_names if any(values) else None, origins)
    samples = concat_datasets(table.samples for table in tables.values())
    is_test = [split == "test" for split, table in tables.items() for _ in table.row_numbers]
    samples = samples.with_columns(label=labels, domain=(content.name,) * len(labels))
    return TopicCorpus(samples, names, np.array(is_test), content.warnings)

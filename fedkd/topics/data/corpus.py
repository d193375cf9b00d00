"""Load a topic modeling corpus from an OCTIS directory, raw texts or the synthetic generator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal
from unicodedata import east_asian_width

import numpy as np
from numpy.typing import NDArray
from sklearn.feature_extraction.text import ENGLISH_STOP_WORDS, CountVectorizer

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import list_files
from fedkd.data.catalog.download import fetch_dataset
from fedkd.data.catalog.recipes import find_dataset, load_catalog
from fedkd.data.readers.sources import ResolvedSource, read_source, resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.samples import format_truncated
from fedkd.errors import DataError, Notice, closest
from fedkd.text import find_words
from fedkd.topics.config import PreprocessingConfig
from fedkd.topics.data.documents import (
    CORPUS_FILE,
    VOCABULARY_FILE,
    TokenizedDocuments,
    concat_documents,
    encode_labels,
    is_octis,
    read_octis,
)
from fedkd.topics.data.generated import NAME, generate_topic_corpus

CorpusSource = str | Sequence[str] | dict[str, str]

DEFAULT_LABEL_COLUMN = "label"
MIN_ENGLISH_WORD_LENGTH = 3
MIN_ENGLISH_SHARE = 0.05  # of such words; in English prose, about a third are stop words
MIN_CHECKED_WORDS = 500
MAX_CHECKED_TEXTS = 1000  # per source
MIN_DROPPED_COUNT = 10  # texts with a word, for it to be frequent
MAX_DROPPED_SHARE = 0.2  # of the words other than stop words
_RAW_SPLITS = {"train": "train", "validation": "val", "test": "test"}


@dataclass(frozen=True)
class TopicCorpus:
    """Preprocessed documents and their vocabulary.

    Attributes:
        texts: In-vocabulary tokens of each document, in order and separated by spaces.
        labels: Class indices (-1 if unknown), shape (num_docs,), or None for an unlabeled corpus.
        class_names: Class names.
        vocabulary: Distinct words of the corpus.
        splits: 'train', 'val' or 'test' for each document.
        topics: True topic-word distributions of a synthetic corpus, shape (num_topics, vocab_size).
        warnings: Warnings about dropped documents and unused words.
        dropped: Fraction of the words in raw texts that preprocessing removed.
        sources: Name of each document's source. Empty for a preprocessed corpus.
    """

    texts: tuple[str, ...]
    labels: Int64Array | None
    class_names: tuple[str, ...]
    vocabulary: tuple[str, ...]
    splits: NDArray[np.str_]
    topics: Float64Array | None
    warnings: tuple[str, ...]
    dropped: float = 0.0
    sources: tuple[str, ...] = ()

    def __len__(self) -> int:
        return len(self.texts)


def build_vectorizer(settings: PreprocessingConfig) -> Any:
    """Return an unfitted scikit-learn ``CountVectorizer`` with the given settings."""
    stop_words = _stop_words(settings)

    def keep(word: str) -> bool:
        return _is_word(word, settings.min_word_length) and word not in stop_words

    return CountVectorizer(
        analyzer=lambda text: list(filter(keep, find_words(text))),
        min_df=settings.min_df,
        max_df=settings.max_df,
        max_features=settings.max_features,
    )


def check_stop_words(
    settings: PreprocessingConfig, sources: Mapping[str, Sequence[str]]
) -> Iterator[Notice]:
    """Warn about the sources whose raw texts have almost none of the stop words.

    Args:
        settings: The stop words and the minimum word length.
        sources: Raw texts by the name of their source.
    """
    stop_words = _stop_words(settings)
    is_english = settings.stop_words is True
    # Short English stop words such as "in" and "de" are common in other languages too. A user's own
    # list may rightly be narrow, so it only has to match at all.
    min_length = MIN_ENGLISH_WORD_LENGTH if is_english else 1
    min_share = MIN_ENGLISH_SHARE if is_english else 0.0
    unmatched = []
    for name, texts in sources.items():
        sampled = texts[:: len(texts) // MAX_CHECKED_TEXTS + 1]
        words = [w for text in sampled for w in find_words(text) if _is_word(w, min_length)]
        num_matches = sum(word in stop_words for word in words)
        if len(words) >= MIN_CHECKED_WORDS and num_matches <= min_share * len(words):
            unmatched.append(name)
    if stop_words and unmatched:
        text = (
            f"The {'English' if is_english else 'listed'} stop words match almost no word of "
            f"{format_truncated(unmatched)}, so function words may fill the topics. List those of "
            "the texts' language in `topics.preprocessing.stop_words`, or set it to false."
        )
        yield Notice(text, code="stop_words_mismatch", sources=unmatched)


def check_dropped_words(settings: PreprocessingConfig, texts: Sequence[str]) -> Iterator[Notice]:
    """Warn if numbers and short words that could mark topics make up much of the raw texts."""
    ignored = _stop_words(settings) | ENGLISH_STOP_WORDS
    sampled = texts[:: len(texts) // MAX_CHECKED_TEXTS + 1]
    counts = Counter(word for text in sampled for word in sorted(set(find_words(text)) - ignored))
    dropped = [
        word
        for word, count in counts.most_common()
        if MIN_DROPPED_COUNT <= count <= len(sampled) / 2
        and not _is_word(word, settings.min_word_length)
    ]
    if sum(counts[word] for word in dropped) > MAX_DROPPED_SHARE * counts.total():
        text = (
            f"Topics ignore the frequent numbers and short words {format_truncated(dropped)}. If "
            "they matter, lower `topics.preprocessing.min_word_length`, or prefix numbers with a "
            "letter."
        )
        yield Notice(text, code="dropped_words", count=len(dropped))


def _stop_words(settings: PreprocessingConfig) -> set[str]:
    listed = ENGLISH_STOP_WORDS if settings.stop_words is True else settings.stop_words or ()
    return set(find_words(" ".join(listed)))


def _is_word(word: str, min_length: int) -> bool:
    """Return whether a token has a letter and is long enough."""
    width = 2 if east_asian_width(word[0]) == "W" else 1  # a syllable rather than a letter
    return width * len(word) >= min_length and any(map(str.isalpha, word))


def load_corpus(
    source: CorpusSource,
    *,
    text: str = "text",
    label: str | None = "label",
    delimiter: str | None = None,
    on_bad_rows: Literal["error", "drop"] = "error",
    preprocessing: PreprocessingConfig | None = None,
    seed: int = 0,
) -> TopicCorpus:
    """Load and preprocess a topic modeling corpus.

    For raw texts, the vocabulary is built from the training split. Documents with no in-vocabulary
    words are dropped with a warning.

    Args:
        source: ``generated:topics``, the path or catalog name of an OCTIS directory (used as is),
            or the path of a CSV, JSONL or Parquet file or of a directory of such files.
            Raw texts can also be a list of such paths, or a table of files by split.
        text: Name of the text column.
        label: Name of the label column, or None. The default column is optional.
        delimiter: CSV delimiter. Detected from the header by default.
        on_bad_rows: Whether rows without text raise an error or are dropped with a warning.
        preprocessing: Tokenization and vocabulary settings for raw texts.
        seed: Random seed of the synthetic corpus.

    Raises:
        DataError: If the source cannot be read or no documents remain.
    """
    if source == NAME:
        return build_corpus(*generate_topic_corpus(seed))
    if isinstance(source, str) and (folder := _octis_dir(source)) is not None:
        entry = load_catalog().get(source)
        name = source if entry else folder.resolve().name
        return build_corpus(*read_octis(folder, name, entry.labels if entry else None))
    settings = preprocessing or PreprocessingConfig()
    columns = ColumnNames(
        text, label, None, label_required=False, delimiter=delimiter, on_bad_rows=on_bad_rows
    )
    documents, vocabulary = _read_raw(source, columns, settings)
    return build_corpus(documents, vocabulary)


def corpus_files(source: CorpusSource) -> dict[str, Path]:
    """Return the files that :func:`load_corpus` reads, keyed by display name."""
    if source == NAME:
        return {}
    if isinstance(source, str) and (folder := _octis_dir(source)) is not None:
        return list_files(folder / name for name in (CORPUS_FILE, VOCABULARY_FILE, "labels.json"))
    files: dict[str, Path] = {}
    for resolved in _resolve_raw(source):
        files |= resolved.input_files(_RAW_SPLITS)
    return files


def is_pretokenized(source: CorpusSource) -> bool:
    """Return whether a corpus is already preprocessed, so that it is only split on whitespace."""
    return isinstance(source, str) and (source == NAME or _octis_dir(source) is not None)


def build_corpus(documents: TokenizedDocuments, vocabulary: Sequence[str]) -> TopicCorpus:
    """Remove out-of-vocabulary words, then drop empty documents.

    Raises:
        DataError: If no document remains.
    """
    words = frozenset(vocabulary)
    tokens = [[word for word in row if word in words] for row in documents.tokens]
    indices = [index for index, row in enumerate(tokens) if row]
    if not indices:
        raise DataError(
            "No document has in-vocabulary words.",
            code="empty_corpus",
            hint="Lower `topics.preprocessing.min_df` or use another vocabulary.",
        )
    warnings = [*documents.warnings, *_drop_warnings(documents, indices)]
    if unused := len(words.difference(*(tokens[index] for index in indices))):
        message = f"{unused} vocabulary words never occur."
        warnings.append(Notice(message, code="unused_words", shareable=True, count=unused))
    return TopicCorpus(
        texts=tuple(" ".join(tokens[index]) for index in indices),
        labels=None if documents.labels is None else documents.labels[indices],
        class_names=documents.class_names,
        vocabulary=tuple(vocabulary),
        splits=np.array([documents.splits[index] for index in indices], dtype=np.str_),
        topics=documents.topics,
        warnings=tuple(warnings),
        dropped=1 - sum(len(tokens[i]) for i in indices) / sum(map(len, documents.tokens)),
        sources=tuple(documents.sources[i] for i in indices) if documents.sources else (),
    )


def _octis_dir(source: str) -> Path | None:
    folder = fetch_dataset(source) if source in load_catalog() else Path(source)
    folder = folder if folder.exists() else find_dataset(source) or folder
    return folder if is_octis(folder) else None


def _resolve_raw(source: CorpusSource) -> tuple[ResolvedSource, ...]:
    """Locate raw texts. A preprocessed corpus has its own vocabulary, so it cannot be joined."""
    if not isinstance(source, str | dict):
        for entry in filter(is_pretokenized, source):
            raise DataError(
                "$key lists $value, a preprocessed corpus that can only be used alone.",
                key="data.source",
                value=entry,
                hint="List CSV, JSONL or Parquet files, or give this corpus without a list.",
            )
    return resolve_sources(source)


def _read_raw(
    source: CorpusSource, columns: ColumnNames, settings: PreprocessingConfig
) -> tuple[TokenizedDocuments, tuple[str, ...]]:
    """Read and tokenize raw texts, and build one vocabulary from all training splits."""
    sources = _resolve_raw(source)
    parts = []
    train = []
    by_source = {}
    for resolved in sources:
        documents, texts = _read_documents(resolved, columns)
        parts.append(documents)
        train += texts
        by_source[resolved.name] = texts
    vectorizer = build_vectorizer(settings)
    try:
        vectorizer.fit(train)
    except ValueError as error:
        key = "min_df"
        hint = "Lower `topics.preprocessing.min_df` or increase `max_df`."
        if not any(map(vectorizer.build_analyzer(), train)):
            key = "min_word_length"
            hint = "Lower `min_word_length` or use fewer `stop_words`."
        name = format_truncated([resolved.name for resolved in sources])
        raise DataError(
            f"The vocabulary of {name} is empty after preprocessing ({error}).",
            key=f"topics.preprocessing.{key}",
            value=getattr(settings, key),
            hint=hint,
        ) from error
    documents = concat_documents(parts)
    warnings = (
        *documents.warnings,
        *check_stop_words(settings, by_source),
        *check_dropped_words(settings, train),
    )
    return replace(documents, warnings=warnings), tuple(
        map(str, vectorizer.get_feature_names_out())
    )


def _read_documents(
    resolved: ResolvedSource, columns: ColumnNames
) -> tuple[TokenizedDocuments, list[str]]:
    """Return the tokenized documents of one source, and the raw texts of its training split."""
    content = read_source(resolved, columns, tuple(_RAW_SPLITS))
    tables = {split: content.tables[split] for split in _RAW_SPLITS if split in content.tables}
    texts = {split: tuple(table.inputs) for split, table in tables.items()}
    origins = tuple((t.origin, number) for t in tables.values() for number in t.row_numbers)
    labels: Int64Array | None = None
    names: tuple[str, ...] = ()
    if columns.label not in (None, DEFAULT_LABEL_COLUMN) and tables["train"].label is None:
        raise DataError(
            f"$key is $value, but {resolved.name} has no such column.",
            key="data.label_column",
            value=columns.label,
            suggestion=closest(columns.label or "", tables["train"].columns),
            hint=f"Available columns: {', '.join(tables['train'].columns)}.",
        )
    if all(table.label is not None for table in tables.values()):
        values = [label for table in tables.values() for label in table.label or ()]
        labels, names = encode_labels(values, content.class_names, origins)
    tokens = tuple(tuple(find_words(text)) for rows in texts.values() for text in rows)
    splits = tuple(_RAW_SPLITS[split] for split, rows in texts.items() for _ in rows)
    sources = (resolved.name,) * len(tokens)
    documents = TokenizedDocuments(
        tokens, splits, origins, labels, names, content.warnings, sources=sources
    )
    return documents, list(texts["train"])


def _drop_warnings(documents: TokenizedDocuments, indices: Sequence[int]) -> Iterator[str]:
    rows: dict[str, list[int]] = {}
    for index in sorted(set(range(len(documents.tokens))) - set(indices)):
        file, row = documents.origins[index]
        rows.setdefault(file, []).append(row)
    for file, dropped in rows.items():
        yield Notice(
            f"Dropped {len(dropped)} document(s) with no in-vocabulary words from {file} "
            f"(rows {format_truncated(dropped)}).",
            code="short_documents",
            count=len(dropped),
            first_row=dropped[0],
        )

"""Topic corpora, from OCTIS folders, raw texts or a generator."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal
from unicodedata import combining, normalize

import numpy as np
from numpy.typing import NDArray
from sklearn.feature_extraction.text import CountVectorizer

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import list_files
from fedkd.data.catalog import load_catalog
from fedkd.data.readers.sources import read_source, resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.samples import format_truncated
from fedkd.errors import DataError, expected, one_of
from fedkd.scenario.topics import PreprocessingConfig
from fedkd.topics.data.documents import TokenizedDocuments, encode_labels
from fedkd.topics.data.generated import NAME, generate_topic_corpus
from fedkd.topics.data.octis import CORPUS_FILE, VOCABULARY_FILE, is_octis, read_octis

DEFAULT_LABEL_COLUMN = "label"
WORD_PATTERN = re.compile(r"\b[^\W\d_]+\b")
_RAW_SPLITS = {"train": "train", "validation": "val", "test": "test"}


@dataclass(frozen=True)
class TopicCorpus:
    """Documents over a vocabulary, one entry a document in ``texts``, ``labels`` and ``splits``.

    Attributes:
        texts: each document's words that the vocabulary has, in their order, blanks between them.
        labels: classes as indices of ``class_names``, (documents,), -1 unknown; None where the
            corpus has no classes.
        class_names: names of the classes.
        vocabulary: the words.
        splits: 'train', 'val' or 'test', (documents,).
        topics: the true topic-word distributions (topics, words) of a generated corpus.
        warnings: what was left out, for the user.
    """

    texts: tuple[str, ...]
    labels: Int64Array | None
    class_names: tuple[str, ...]
    vocabulary: tuple[str, ...]
    splits: NDArray[np.str_]
    topics: Float64Array | None
    warnings: tuple[str, ...]

    def __len__(self) -> int:
        return len(self.texts)


def tokenize(text: str) -> list[str]:
    """Return the runs of letters, in lower case and without accents."""
    return WORD_PATTERN.findall(_plain(text))


def _plain(text: str) -> str:
    lower = text.lower()
    if lower.isascii():
        return lower
    return "".join(letter for letter in normalize("NFKD", lower) if not combining(letter))


def build_vectorizer(settings: PreprocessingConfig) -> Any:
    """Return scikit-learn's CountVectorizer with these settings, not fitted."""
    return CountVectorizer(
        preprocessor=_plain,
        token_pattern=WORD_PATTERN.pattern.replace("+", f"{{{settings.min_word_length},}}"),
        stop_words="english" if settings.stop_words else None,
        min_df=settings.min_df,
        max_df=settings.max_df,
        max_features=settings.max_features,
    )


def load_corpus(
    source: str,
    *,
    text: str = "text",
    label: str | None = "label",
    delimiter: str | None = None,
    on_bad_rows: Literal["error", "drop"] = "error",
    preprocessing: PreprocessingConfig | None = None,
    seed: int = 0,
) -> TopicCorpus:
    """Return the topic corpus that ``source`` names.

    The vocabulary of raw texts comes from their training documents. Documents without a word of it
    are left out, with a warning.

    Args:
        source: ``generated:topics``; path or catalog name of an OCTIS folder, read as it stands;
            or path of a csv, jsonl or parquet file, or of a folder of such files.
        text: column of raw texts, which are preprocessed.
        label: column of the classes. There are none where it is None, or where it is the usual name
            and no column has it.
        delimiter: what separates the columns of a csv file; found by the header where None.
        on_bad_rows: whether rows without a text are an error, or dropped and counted.
        preprocessing: of raw texts; defaults where None.
        seed: of a generated corpus.

    Raises:
        DataError: the source cannot be read, or no document is left.
    """
    if source == NAME:
        return build_corpus(*generate_topic_corpus(seed))
    entry = load_catalog().get(source)
    folder = _octis_folder(source)
    if folder is not None:
        name = source if entry else folder.resolve().name
        return build_corpus(*read_octis(folder, name, entry.labels if entry else None))
    settings = preprocessing or PreprocessingConfig()
    columns = ColumnNames(
        text, label, None, label_required=False, delimiter=delimiter, on_bad_rows=on_bad_rows
    )
    documents, vocabulary = _read_raw(source, columns, settings)
    return build_corpus(documents, vocabulary, settings.min_doc_length)


def corpus_files(source: str) -> dict[str, Path]:
    """Return the files that :func:`load_corpus` would read, by what to call them."""
    if source == NAME:
        return {}
    folder = _octis_folder(source)
    if folder is not None:
        return list_files(folder / name for name in (CORPUS_FILE, VOCABULARY_FILE, "labels.json"))
    return resolve_sources(source)[0].input_files(_RAW_SPLITS)


def get_tokenizer(source: str, settings: PreprocessingConfig) -> Callable[[str], list[str]]:
    """Return how texts are tokenized in the corpus that ``source`` names.

    At blanks where the corpus is preprocessed already, as ``settings`` say elsewhere.
    """
    if source == NAME or _octis_folder(source) is not None:
        return str.split
    analyzer: Callable[[str], list[str]] = build_vectorizer(settings).build_analyzer()
    return analyzer


def build_corpus(
    documents: TokenizedDocuments, vocabulary: Sequence[str], min_words: int = 1
) -> TopicCorpus:
    """Return the documents over a vocabulary.

    Words outside the vocabulary are left out, then documents of fewer than ``min_words`` words,
    with a warning. Raises :class:`DataError` where no document is left.
    """
    words = frozenset(vocabulary)
    tokens = [[word for word in row if word in words] for row in documents.tokens]
    indices = [index for index, row in enumerate(tokens) if len(row) >= max(1, min_words)]
    few = min_words <= 1
    if not indices:
        raise DataError(
            expected(
                f"documents with {'a word' if few else f'{min_words} words'} of the vocabulary",
                0,
                "be at least 1",
                "another vocabulary, or a smaller min_df"
                if few
                else f"topics.preprocessing.min_doc_length = {min_words // 2}",
            )
        )
    unseen = len(words.difference(*(tokens[index] for index in indices)))
    labels = documents.labels
    return TopicCorpus(
        texts=tuple(" ".join(tokens[index]) for index in indices),
        labels=None if labels is None else labels[indices],
        class_names=documents.class_names,
        vocabulary=tuple(vocabulary),
        splits=np.array([documents.splits[index] for index in indices], dtype=np.str_),
        topics=documents.topics,
        warnings=(
            *documents.warnings,
            *_dropped(documents, indices, min_words),
            *([f"{unseen} words of the vocabulary are in no document"] if unseen else []),
        ),
    )


def check_topic_count(num_topics: int, corpus: TopicCorpus, name: str = "num_topics") -> None:
    """Raise :class:`DataError` unless so many topics can be learned from the corpus.

    At least 2, at most as many as the vocabulary has words and as there are documents.
    """
    if num_topics < 2:
        raise DataError(expected(name, num_topics, "be at least 2", f"{name} = 10"))
    for count, unit in ((len(corpus.vocabulary), "words"), (len(corpus), "documents")):
        if num_topics > count:
            raise DataError(
                expected(
                    name,
                    num_topics,
                    f"be at most the number of {unit}, {count}",
                    f"{name} = {max(2, count // 10)}, or a larger corpus",
                )
            )


def _octis_folder(source: str) -> Path | None:
    entry = load_catalog().get(source)
    files = entry.local_files() if entry else {}
    folder = next(iter(files.values())).parent if files else Path(source)
    return folder if is_octis(folder) else None


def _read_raw(
    source: str, columns: ColumnNames, settings: PreprocessingConfig
) -> tuple[TokenizedDocuments, tuple[str, ...]]:
    (located,) = resolve_sources(source)
    content = read_source(located, columns, tuple(_RAW_SPLITS))
    tables = {split: content.tables[split] for split in _RAW_SPLITS if split in content.tables}
    texts = {split: table.text for split, table in tables.items()}
    origins = tuple((t.origin, number) for t in tables.values() for number in t.row_numbers)
    labels: Int64Array | None = None
    names: tuple[str, ...] = ()
    if columns.label not in (None, DEFAULT_LABEL_COLUMN) and tables["train"].label is None:
        relation, remedy = (
            f"be a column of {located.name}",
            one_of(columns.label or "", content.tables["train"].columns),
        )
        raise DataError(expected("data.label_column", columns.label, relation, remedy))
    if all(table.label is not None for table in tables.values()):
        values = [label for table in tables.values() for label in table.label or ()]
        labels, names = encode_labels(values, content.class_names, origins)
    counter = build_vectorizer(settings)
    try:
        counter.fit(texts["train"])
    except ValueError as error:
        remedy = "a smaller topics.preprocessing.min_df or a larger max_df"
        if not any(map(counter.build_analyzer(), texts["train"])):
            remedy = "a smaller topics.preprocessing.min_word_length, as no text has such a word"
        elif "pruning" in str(error) and not any(" " in text.strip() for text in texts["train"]):
            remedy = "texts with blanks between their words"
        raise DataError(
            expected(
                f"topics.preprocessing: min_df and max_df for {located.name}",
                (settings.min_df, settings.max_df),
                f"leave a vocabulary ({' '.join(str(error).split())})",
                remedy,
            )
        ) from error
    tokenize = counter.build_analyzer()
    tokens = tuple(tuple(tokenize(text)) for rows in texts.values() for text in rows)
    splits = tuple(_RAW_SPLITS[split] for split, rows in texts.items() for _ in rows)
    documents = TokenizedDocuments(tokens, splits, origins, labels, names, content.warnings)
    return documents, tuple(map(str, counter.get_feature_names_out()))


def _dropped(
    documents: TokenizedDocuments, indices: Sequence[int], min_words: int
) -> Iterator[str]:
    """Yield a warning for each file of which documents were dropped."""
    rows: dict[str, list[int]] = {}
    for index in sorted(set(range(len(documents.tokens))) - set(indices)):
        file, row = documents.origins[index]
        rows.setdefault(file, []).append(row)
    few = "no word" if min_words <= 1 else f"fewer than {min_words} words"
    for file, dropped in rows.items():
        yield (
            f"{len(dropped)} documents of {file} have {few} of the vocabulary: "
            f"rows {format_truncated(dropped)} (dropped)"
        )

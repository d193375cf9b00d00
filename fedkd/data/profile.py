"""Detection of the text, label and domain columns of a data file, for ``fedkd init``."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from fedkd.data.readers.cleaning import to_class_name
from fedkd.data.readers.sources import ResolvedSource, read_source
from fedkd.data.readers.tables import NPZ_SUFFIX, ColumnNames
from fedkd.data.samples import unknown_name_error
from fedkd.errors import DataError

Columns = Mapping[str, Sequence[Any]]

_TEXT_NAMES = (
    *("text", "texts", "sentence", "review", "message", "comment", "content", "body"),
    *("utterance", "document", "tweet", "question"),
)
_LABEL_NAMES = (
    *("label", "labels", "class", "category", "target", "sentiment", "stars", "rating"),
    *("intent", "emotion", "topic", "score", "y"),
)
_DOMAIN_NAMES = (
    *("domain", "client", "party", "site", "source", "shop", "store", "hospital", "clinic"),
    *("branch", "region", "country", "department", "customer", "company", "organisation"),
    *("organization", "team"),
)
_MAX_CLASSES = 200
_MAX_DOMAINS = 20


@dataclass(frozen=True)
class AllColumns(ColumnNames):
    """Column selection that reads every column, for files whose column roles are unknown."""

    def find(self, names: Sequence[str], origin: str) -> dict[str, int]:
        """Return the index of every named column."""
        return {name: index for index, name in enumerate(names) if name}

    @property
    def required(self) -> frozenset[str]:
        """A dummy required column that makes the CSV reader pick the delimiter by column count."""
        return frozenset("\0")


@dataclass(frozen=True)
class ColumnRoles:
    """Names of the text, label and domain columns; None if unknown or absent."""

    text: str | None
    label: str | None
    domain: str | None


@dataclass(frozen=True)
class DataProfile:
    """Summary statistics of a text dataset.

    Attributes:
        num_samples: Number of valid training samples.
        text: Name of the text column.
        label: Name of the label column.
        class_counts: Number of samples per class, in order of first occurrence.
        domain: Name of the column that assigns samples to clients, if any.
        domain_counts: Number of samples per domain.
        columns: All column names.
    """

    num_samples: int
    text: str
    label: str
    class_counts: Mapping[str, int]
    domain: str | None
    domain_counts: Mapping[str, int]
    columns: tuple[str, ...]


def read_columns(source: ResolvedSource) -> dict[str, Sequence[Any]]:
    """Return every column of the first training file by name.

    Raises:
        DataError: If the file contains vectors, is empty or has no header.
    """
    from fedkd.data.readers.files import read_files  # noqa: PLC0415  # imports pyarrow

    files, origin = source.files["train"][:1], source.spec
    if files[0].suffix.lower() == NPZ_SUFFIX:
        hint = "For vectors, start from the example scenario lelp-synthetic."
        raise DataError("The file has no text column.", file=origin, code="vector_file", hint=hint)
    columns = dict(read_files(files, origin, AllColumns("", None, None)).values)
    if not any(len(values) for values in columns.values()):
        raise DataError("The file has no data rows.", file=origin, code="empty_file")
    if _lacks_header(columns):
        message = f"The first line, {', '.join(columns)[:60]!r}, does not look like a header."
        hint = "Add a header line such as `text,label`."
        raise DataError(message, file=origin, code="missing_header", hint=hint)
    return columns


def _lacks_header(columns: Columns) -> bool:
    """Guess that the header is really data if a column name recurs as a value of its column."""
    typical = {*_TEXT_NAMES, *_LABEL_NAMES, *_DOMAIN_NAMES}
    if any(name.lower() in typical or _is_domain_name(name) for name in columns):
        return False
    return any(
        count[to_class_name(name)] > 1 and len(count) <= _MAX_CLASSES
        for name, count in _count_values(columns).items()
    )


def infer_column_roles(columns: Columns, known: ColumnRoles) -> ColumnRoles:
    """Guess the text, label and domain columns that ``known`` leaves unset.

    ``known.domain == ""`` means that there is no domain column.
    """
    counts = _count_values(columns)
    taken = {known.text, known.label, known.domain}
    text = known.text or _find_text({n: c for n, c in counts.items() if n not in taken})
    candidates = {name: count for name, count in counts.items() if name not in (*taken, text)}
    label = known.label or _find_label(candidates)
    candidates.pop(str(label), None)
    domain = _find_domain(candidates) if known.domain is None else known.domain or None
    return ColumnRoles(text, label, domain)


def profile_sources(
    sources: Sequence[ResolvedSource], columns: Sequence[str], roles: ColumnRoles
) -> DataProfile:
    """Read the training splits as a run would, and summarize them.

    Raises:
        DataError: If a column is missing or undetected, or there are too few or too many classes.
    """
    source = sources[0]
    options = {"--text": roles.text, "--label": roles.label, "--domain": roles.domain}
    for option, name in options.items():
        if name is not None and name not in columns:
            raise unknown_name_error(f"column in {source.spec}", option, name, columns)
    if roles.text is None or roles.label is None:
        role = "text" if roles.text is None else "label"
        message = f"Cannot detect the {role} column of {source.spec} among: {', '.join(columns)}."
        hint = f"Pass `--{role} COLUMN`." if len(columns) > 1 else "Provide both texts and labels."
        hint += " To distill a pretrained model on unlabeled texts, pass `--teacher NAME`."
        raise DataError(message, key=f"--{role}", code="undetected_column", hint=hint)
    names = ColumnNames(roles.text, roles.label, roles.domain, on_bad_rows="drop")
    tables = [read_source(each, names, ("train",)).tables["train"] for each in sources]
    labels = Counter(label for table in tables for label in table.label or ())
    if not 2 <= len(labels) <= _MAX_CLASSES:
        others = [name for name in columns if name not in (roles.text, roles.label)]
        message = f"Label column $value must have 2 to {_MAX_CLASSES} classes, not {len(labels)}."
        hint = f"Choose another with `--label`: {', '.join(others)}."
        raise DataError(message, key="--label", value=roles.label, hint=hint if others else None)
    return DataProfile(
        num_samples=sum(len(table.text) for table in tables),
        text=roles.text,
        label=roles.label,
        class_counts=labels,
        domain=roles.domain,
        domain_counts={} if roles.domain is None else Counter(d for t in tables for d in t.domain),
        columns=tuple(columns),
    )


def _count_values(columns: Columns) -> dict[str, Counter[str]]:
    """Count the values of each column, skipping columns of lists or dictionaries."""
    counts = {}
    for name, values in columns.items():
        with suppress(TypeError):
            counts[name] = Counter(map(to_class_name, values))
    return counts


def _find_text(candidates: Mapping[str, Counter[str]]) -> str | None:
    """Guess the text column among the mostly non-empty ones: by name, or else by word count.

    Words are counted rather than characters, since URLs can be longer than the texts.
    """
    filled = {
        name: count
        for name, count in candidates.items()
        if 2 * count[""] < count.total()
        and name.lower() not in _LABEL_NAMES
        and not _is_domain_name(name)
    }
    named = [name for typical in _TEXT_NAMES for name in filled if name.lower() == typical]
    lengths = {
        name: (sum(len(value.split()) for value in count) / len(count), sum(map(len, count)))
        for name, count in filled.items()
    }
    return named[0] if named else max(lengths, key=lengths.__getitem__, default=None)


def _find_label(candidates: Mapping[str, Counter[str]]) -> str | None:
    """Guess the label column: one with a typical name, or else the only categorical column.

    If there are several, pick the only one with a typical suffix, such as ``star_rating``.
    """
    named = [name for typical in _LABEL_NAMES for name in candidates if name.lower() == typical]
    categorical = [
        name
        for name, count in candidates.items()
        if 2 <= len(count) <= min(_MAX_CLASSES, count.total() / 2) and not _is_domain_name(name)
    ]
    suffixed = [
        name for name in categorical if re.split(r"[\W_]+", name.lower())[-1] in _LABEL_NAMES
    ]
    if named:
        return named[0]
    return next((matches[0] for matches in (categorical, suffixed) if len(matches) == 1), None)


def _base_name(name: str) -> str:
    """Lowercase a column name and strip a "name" or "id" suffix: "Store Name" → "store"."""
    words = [word for word in re.split(r"[\W_]+", name.lower()) if word]
    return words[0] if len(words) == 1 or words[1:] in (["name"], ["id"]) else name.lower()


def _is_domain_name(name: str) -> bool:
    return _base_name(name) in _DOMAIN_NAMES


def _find_domain(candidates: Mapping[str, Counter[str]]) -> str | None:
    """Guess the domain column: one with a typical name, few distinct values and none missing."""
    for typical in _DOMAIN_NAMES:
        for name, count in candidates.items():
            if _base_name(name) == typical and not count[""] and 2 <= len(count) <= _MAX_DOMAINS:
                return name
    return None

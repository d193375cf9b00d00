"""What the columns of somebody's own file seem to hold: texts, labels, and who owns a row."""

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
from fedkd.errors import DataError, expected, one_of

Columns = Mapping[str, Sequence[Any]]

_TEXTS = (
    *("text", "texts", "sentence", "review", "message", "comment", "content", "body"),
    *("utterance", "document", "tweet", "question"),
)
_LABELS = (
    *("label", "labels", "class", "category", "target", "sentiment", "stars", "rating"),
    *("intent", "emotion", "topic", "score", "y"),
)
_OWNERS = (
    *(
        "domain",
        "client",
        "party",
        "site",
        "source",
        "shop",
        "store",
        "hospital",
        "clinic",
        "branch",
    ),
    *("region", "country", "department", "customer", "company", "organisation", "team"),
)
_MAX_LABELS = 200
_MAX_OWNERS = 20


@dataclass(frozen=True)
class AllColumns(ColumnNames):
    """Reads every column by its own name, for a file whose columns nobody has named yet."""

    def find(self, names: Sequence[str], origin: str) -> dict[str, int]:
        """Return the position of every column that has a name."""
        return {name: place for place, name in enumerate(names) if name}

    @property
    def required(self) -> frozenset[str]:
        """A name that no column has, so that the separator is the one that finds most columns."""
        return frozenset("\0")


@dataclass(frozen=True)
class ColumnRoles:
    """Which column holds what; None where nobody knows, or where there is no ``domain``."""

    text: str | None
    label: str | None
    domain: str | None


@dataclass(frozen=True)
class DataProfile:
    """A file of texts, looked at.

    Attributes:
        num_samples: their number.
        text: column of the texts.
        label: column of the labels.
        class_counts: rows of each label by name, in the file's order.
        domain: column that says who holds a row; None where there is none.
        domain_counts: rows of each domain.
        columns: every column of the file.
    """

    num_samples: int
    text: str
    label: str
    class_counts: Mapping[str, int]
    domain: str | None
    domain_counts: Mapping[str, int]
    columns: tuple[str, ...]


def read_columns(located: ResolvedSource) -> dict[str, Sequence[Any]]:
    """Return every column of the first training file by name.

    Raises:
        DataError: it is no table, is empty, or its first line is a row and names no columns.
    """
    from fedkd.data.readers.files import read_files  # noqa: PLC0415  # imports pyarrow

    files, origin = located.files["train"][:1], located.spec
    if files[0].suffix.lower() == NPZ_SUFFIX:
        remedy = "a scenario for vectors as it is, such as lelp-synthetic (`fedkd scenarios`)"
        raise DataError(expected("data file", origin, "hold texts, not vectors", remedy))
    columns = dict(read_files(files, origin, AllColumns("", None, None)).values)
    if not any(len(values) for values in columns.values()):
        raise DataError(expected("data file", origin, "hold rows", "another file"))
    if _lacks_names(columns):
        relation = f"name its columns in the first line, which is {', '.join(columns)[:60]!r}"
        raise DataError(expected("data file", origin, relation, "a line such as text,label above"))
    return columns


def _lacks_names(columns: Columns) -> bool:
    """Whether a name is a value too, such as a label that comes again below."""
    usual = {*_TEXTS, *_LABELS, *_OWNERS}
    if any(name.lower() in usual or _tells_owner(name) for name in columns):
        return False
    return any(
        count[to_class_name(name)] > 1 and len(count) <= _MAX_LABELS
        for name, count in _count_values(columns).items()
    )


def infer_column_roles(columns: Columns, known: ColumnRoles) -> ColumnRoles:
    """Return which column holds what, by names and values.

    Args:
        columns: values by column.
        known: what the user has said; a domain of "" says that there is none.
    """
    counts = _count_values(columns)
    taken = {known.text, known.label, known.domain}
    text = known.text or _find_text({n: c for n, c in counts.items() if n not in taken})
    free = {name: count for name, count in counts.items() if name not in (*taken, text)}
    label = known.label or _find_label(free)
    free.pop(str(label), None)
    domain = _find_domain(free) if known.domain is None else known.domain or None
    return ColumnRoles(text, label, domain)


def profile_source(
    located: ResolvedSource, columns: Sequence[str], roles: ColumnRoles
) -> DataProfile:
    """Return what the training rows hold, read as a run will read them.

    Args:
        located: the file or folder.
        columns: its columns.
        roles: which of them holds what.

    Raises:
        DataError: a column is unknown or missing, or the labels are too few or too many.
    """
    options = {"--text": roles.text, "--label": roles.label, "--domain": roles.domain}
    for option, name in options.items():
        if name is not None and name not in columns:
            relation = f"be a column of {located.spec}"
            raise DataError(expected(option, name, relation, one_of(name, columns)))
    if roles.text is None or roles.label is None:
        what = "texts" if roles.text is None else "labels"
        relation = f"have a column that is surely the {what}; it has {', '.join(columns)}"
        remedy = f"--{what[:-1]} COLUMN" if len(columns) > 1 else "a file with texts and labels"
        raise DataError(expected("data file", located.spec, relation, remedy))
    names = ColumnNames(roles.text, roles.label, roles.domain, on_bad_rows="drop")
    table = read_source(located, names, ("train",)).tables["train"]
    labels = Counter(table.label)
    if not 2 <= len(labels) <= _MAX_LABELS:
        others = [name for name in columns if name not in (roles.text, roles.label)]
        relation = f"hold 2 to {_MAX_LABELS} different labels, not {len(labels)}"
        remedy = f"another column: {', '.join(others)}" if others else "a file with labels"
        raise DataError(expected("--label", roles.label, relation, remedy))
    return DataProfile(
        num_samples=len(table.text),
        text=roles.text,
        label=roles.label,
        class_counts=labels,
        domain=roles.domain,
        domain_counts={} if roles.domain is None else Counter(table.domain),
        columns=tuple(columns),
    )


def _count_values(columns: Columns) -> dict[str, Counter[str]]:
    """Return how often each value of a column occurs, but for columns of lists or tables."""
    counts = {}
    for name, values in columns.items():
        with suppress(TypeError):
            counts[name] = Counter(map(to_class_name, values))
    return counts


def _find_text(free: Mapping[str, Counter[str]]) -> str | None:
    """Return the column with a usual name that is filled, or else that of the most words.

    Addresses are longer than many a text, and one word.
    """
    filled = {
        name: count
        for name, count in free.items()
        if 2 * count[""] < count.total() and name.lower() not in _LABELS and not _tells_owner(name)
    }
    named = [name for usual in _TEXTS for name in filled if name.lower() == usual]
    lengths = {
        name: (sum(len(value.split()) for value in count) / len(count), sum(map(len, count)))
        for name, count in filled.items()
    }
    return named[0] if named else max(lengths, key=lengths.__getitem__, default=None)


def _find_label(free: Mapping[str, Counter[str]]) -> str | None:
    """Return the column with a usual name, or else the only one whose values come again.

    Of several such, the only one whose name ends in a usual word, such as ``star_rating``.
    """
    named = [name for usual in _LABELS for name in free if name.lower() == usual]
    repeated = [
        name
        for name, count in free.items()
        if 2 <= len(count) <= min(_MAX_LABELS, count.total() / 2) and not _tells_owner(name)
    ]
    ending = [name for name in repeated if re.split(r"[\W_]+", name.lower())[-1] in _LABELS]
    if named:
        return named[0]
    return next((alone[0] for alone in (repeated, ending) if len(alone) == 1), None)


def _owner_word(name: str) -> str:
    """Return the word of a column's name that may say who holds a row: "store" of "Store Name"."""
    words = [word for word in re.split(r"[\W_]+", name.lower()) if word]
    return words[0] if len(words) == 1 or words[1:] in (["name"], ["id"]) else name.lower()


def _tells_owner(name: str) -> bool:
    return _owner_word(name) in _OWNERS


def _find_domain(free: Mapping[str, Counter[str]]) -> str | None:
    """Return a column whose name says who holds a row, with a few values and no gaps."""
    for usual in _OWNERS:
        for name, count in free.items():
            if _owner_word(name) == usual and not count[""] and 2 <= len(count) <= _MAX_OWNERS:
                return name
    return None

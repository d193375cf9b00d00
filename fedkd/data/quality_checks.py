"""What looks odd in users' data: told in warnings, since it may be meant."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from decimal import Decimal, InvalidOperation
from itertools import combinations

import numpy as np

from fedkd.data.class_names import EncodedSource
from fedkd.data.readers.cleaning import to_class_name
from fedkd.data.readers.sources import Source
from fedkd.data.samples import TextDataset, format_truncated, normalize_text
from fedkd.scenario.config import LabelsConfig

_FEW_ROWS = 3
_MAX_NAMED = 5
_CONTRADICTIONS = 0.01  # share of the texts that may have several labels without a warning
_REPEATED = 0.2  # share of the rows that may repeat a text; short utterances of dialogues do
_NEARLY_ALL = 0.9
_EMPTY_CELLS = frozenset({"nan", "NaN", "None", "null", "NULL", "NA", "N/A", "<NA>", "NaT", "#N/A"})


def find_similar_names(kind: str, names: Sequence[str], hint: str) -> list[str]:
    """Warn of names that differ in capitals, blanks or invisible characters alone, or in zeros."""
    alike: dict[str | Decimal, list[str]] = {}
    for name in names:
        alike.setdefault(_looks(name), []).append(name)
    return [
        f"{kind} {', '.join(map(ascii, group))} look alike and count as different: {hint}"
        for group in alike.values()
        if len(group) > 1
    ]


def _looks(name: str) -> str | Decimal:
    """Return what names that mean the same have in common: 07 and 7.0 are one number."""
    form = "".join(filter(str.isprintable, normalize_text(name)))
    try:
        number = Decimal(form)
    except InvalidOperation:
        return form
    return number if number.is_finite() else form


def find_missing_value_markers(sources: Sequence[Source]) -> list[str]:
    """Warn of texts, labels and domains that are words by which some tool writes an empty cell.

    A label that is declared is meant.
    """
    warnings = []
    for source in sources:
        for table in source.tables.values():
            labels = () if source.class_names is not None else table.label or ()
            columns = {"text": table.text, "label": labels, "domain": table.domain}
            for key, column in columns.items():
                remedy = f"leave their {key} empty, and data.on_bad_rows = 'drop' drops them"
                if key == "domain":
                    remedy = "give them a name such as 'other'"
                counts = Counter(value for value in column if value in _EMPTY_CELLS)
                warnings += [
                    f"{count} {'row' if count == 1 else 'rows'} of {table.origin} with the {key} "
                    f"{word!r}, as tools write an empty cell, count like any other. If they have "
                    f"none, {remedy}"
                    for word, count in counts.items()
                ]
    return warnings


def find_rare_labels(sources: Sequence[EncodedSource], names: Sequence[str]) -> list[str]:
    """Warn of labels with no training row, or next to none where two or more others have enough."""
    counts = Counter(
        source.class_names[label] for source in sources for label in source.labels["train"].tolist()
    )
    tested = {s.class_names[label] for s in sources for label in s.labels.get("test", ())}
    absent = [name for name in names if not counts[name] and name not in tested]
    warnings = [
        f"no training row has the label {name!r}: no teacher knows it, and it takes its share of "
        "every answer. labels.keep lists the labels that stay"
        for name in absent[:_MAX_NAMED]
    ]
    rare = [name for name in names if 1 <= counts[name] <= _FEW_ROWS]
    if not rare or sum(count > _FEW_ROWS for count in counts.values()) < 2:
        return warnings
    named = ", ".join(f"{name!r} ({counts[name]})" for name in rare[:_MAX_NAMED])
    more = f" and {len(rare) - _MAX_NAMED} more" if len(rare) > _MAX_NAMED else ""
    return [
        *warnings,
        f"labels with {_FEW_ROWS} rows or fewer spoil macro-F1: {named}{more}. "
        "labels.keep lists the labels that stay",
    ]


def find_disjoint_sources(sources: Sequence[EncodedSource]) -> list[str]:
    """Warn of sources that share no label: one of them may call the same by other names."""
    return [
        f"{one.source.name} and {other.source.name} have no label in common: {format_truncated(one.class_names)}"
        f" and {format_truncated(other.class_names)}. labels.rename gives the same labels one name"
        for one, other in combinations(sources, 2)
        if not {*one.class_names} & {*other.class_names}
    ][:_MAX_NAMED]


def find_unknown_names(labels_config: LabelsConfig, names: Sequence[str]) -> list[str]:
    """Warn of positions for labels that no row has and no list declares."""
    return [
        f"labels.{key} has places for {format_truncated(unknown)}, and no row has such a label"
        for key in ("values", "coordinates")
        if isinstance(given := getattr(labels_config, key), Mapping)
        and (unknown := [name for name in given if to_class_name(name) not in names])
    ]


def find_unused_splits(
    sources: Sequence[Source], read: Sequence[str], test_size: float
) -> list[str]:
    """Warn where a source has no split "test", but others that might have been meant for it."""
    return [
        f"{source.name} has no split 'test': {test_size:.0%} of its training rows are held out "
        f"instead, and {format_truncated(unread)} is not read"
        for source in sources
        if "test" not in source.splits
        and (unread := [split for split in source.splits if split not in read])
    ]


def find_duplicates(train: TextDataset) -> list[str]:
    """Warn of training texts that come again and again, and of those with several labels."""
    labels: dict[str, int] = {}
    several = {
        text
        for text, label in zip(train.text, train.label.tolist(), strict=True)
        if labels.setdefault(text, label) != label
    }
    warnings, repeated = [], len(train) - len(labels)
    if repeated > _REPEATED * len(train):
        warnings.append(
            f"{repeated} of {len(train)} training rows repeat the text of another: a client may "
            "hold rows of others, and what is guaranteed for a row does not cover its copies"
        )
    if len(several) > _CONTRADICTIONS * len(labels):
        warnings.append(
            f"{len(several)} of {len(labels)} training texts come with several labels, of which a "
            "classifier gives one: no accuracy near 1 can be reached"
        )
    return warnings


def find_test_imbalance(train: TextDataset, test: TextDataset, names: Sequence[str]) -> list[str]:
    """Warn of labels that no test row measures, and where one label makes up nearly all of them."""
    trained, tested = (np.bincount(rows.label, minlength=len(names)) for rows in (train, test))
    unmeasured = [
        names[label] for label in np.flatnonzero((trained > _FEW_ROWS) & (tested == 0)).tolist()
    ]
    warnings = []
    if unmeasured:
        labels = format_truncated([repr(name) for name in unmeasured])
        warnings.append(f"no test row has the label {labels}: no figure tells how well it is known")
    share = tested.max() / len(test)
    if _NEARLY_ALL <= share < 1:
        usual = names[int(tested.argmax())]
        warnings.append(
            f"{share:.0%} of the test rows have the label {usual!r}: whoever always gives that one "
            "has this accuracy. Macro-F1 tells more"
        )
    return warnings

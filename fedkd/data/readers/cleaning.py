"""From raw columns to rows that can be used: the one place that says what a text and a label is."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from decimal import Decimal

from fedkd.data.readers.dialogues import join_context
from fedkd.data.readers.tables import ColumnNames, RawTable, Table
from fedkd.data.samples import MAX_LISTED, format_truncated
from fedkd.errors import DataError, expected

HOLD_OUT_HINT = "data.source = { train = '…' } alone, which tests on rows of the training file"
_WHOLE = re.compile(r"(-?(?:0|[1-9]\d*))\.0+", re.ASCII)
_INDEX = re.compile(r"0|[1-9]\d{0,8}", re.ASCII)
_NUMBER = re.compile(r"[+-]?\d+(\.\d+)?", re.ASCII)


def clean_tables(
    raw: Mapping[str, RawTable],
    origins: Mapping[str, str],
    columns: ColumnNames,
    declared: Sequence[str] | None,
) -> tuple[dict[str, Table], tuple[str, ...]]:
    """Return the rows of a source that have a text and, where it is needed, a known label.

    Args:
        raw: its splits.
        origins: what messages call each split.
        columns: which columns were read, and what to do about bad rows.
        declared: the label names that the source declares; None where only its rows tell.

    Returns:
        The tables by split, and a warning for each reason why rows were dropped.

    Raises:
        DataError: a column holds something else than texts or labels, no row is left, or rows are
            bad and ``columns.on_bad_rows`` is "error": all of them are named at once.
    """
    labels = {
        split: _labels(table, origins[split])
        for split, table in raw.items()
        if "label" in table.values
    }
    names = match_class_names({label for column in labels.values() for label in column}, declared)
    if not columns.label_required:
        names[""] = ""
    tables, faults = {}, []
    for split, rows_read in raw.items():
        tables[split], bad = _clean(
            _with_context(rows_read, origins[split], columns.context),
            origins[split],
            labels.get(split),
            names,
            declared or (),
        )
        for reason, rows in bad.items():
            rows_ = "row" if len(rows) == 1 else "rows"
            numbers = format_truncated(rows)
            faults.append(f"{len(rows)} {rows_} of {origins[split]} with {reason}: {numbers}")
    if faults and columns.on_bad_rows == "error":
        more = f"; and {len(faults) - MAX_LISTED} more faults" if len(faults) > MAX_LISTED else ""
        raise DataError(
            f"Expected usable rows only, not {'; '.join(faults[:MAX_LISTED])}{more}. "
            "Try mending them, or on_bad_rows = 'drop' under [data]."
        )
    for split, table in tables.items():
        if not table.text:
            told = "; ".join(faults) or "it is empty"
            relation = f"hold rows ({told})"
            remedy = HOLD_OUT_HINT if split == "test" else "another file"
            raise DataError(expected("data file", origins[split], relation, remedy))
    return tables, tuple(f"{fault} (dropped)" for fault in faults)


def match_class_names(labels: Iterable[str], declared: Sequence[str] | None) -> dict[str, str]:
    """Return the label name that each label of a source stands for, but for unknown ones.

    Labels are names. Where some are not declared, and all of them are integers while no name is,
    they count the declared names from 0. Raises :class:`DataError` where they count them from 1.
    """
    distinct = {label for label in labels if label}
    if declared is None or distinct <= set(declared):
        return {label: label for label in distinct}
    if all(map(_INDEX.fullmatch, distinct)) and not any(map(_INDEX.fullmatch, declared)):
        if "0" not in distinct and max(map(int, distinct)) == len(declared):
            relation = f"count the names {format_truncated(declared)} from 0, not from 1"
            remedy = "names in the rows, or one more name in front of the others, for 0"
            raise DataError(expected("labels", sort_class_names(distinct), relation, remedy))
        return {label: declared[int(label)] for label in distinct if int(label) < len(declared)}
    return {name: name for name in declared}


def to_class_name(value: object) -> str:
    """Return the name of a label as a source holds it, "" for none.

    Strings keep their spelling: 007 is not 7. Numbers that are whole lose their point: 1.0 is 1, as
    tools write integers beside missing values.
    """
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    text = to_text(value)
    whole = _WHOLE.fullmatch(text)
    return whole[1] if whole else text


def sort_class_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return label names in order: by value where all are numbers, by spelling otherwise."""
    distinct = set(names)
    if all_numeric(distinct):
        return tuple(sorted(distinct, key=lambda name: (Decimal(name), name)))
    return tuple(sorted(distinct))


def all_numeric(names: Iterable[str]) -> bool:
    """Return whether every name is a decimal number, so that names have an order of their own."""
    return all(map(_NUMBER.fullmatch, names))


def to_text(value: object) -> str:
    """Return a value as text without blanks around it; "" for None and NaN.

    Raises :class:`TypeError` for what is no single value, and for bytes that are not UTF-8.
    """
    if isinstance(value, str):
        return value.strip()
    if value is None or value != value:  # noqa: PLR0124  # NaN is the value that differs from itself
        return ""
    if isinstance(value, bytes):
        try:
            return value.decode().strip()
        except UnicodeDecodeError as error:
            raise TypeError("bytes that are not UTF-8") from error
    if isinstance(value, Mapping | Sequence):
        raise TypeError("tables" if isinstance(value, Mapping) else "lists")
    return str(value)


def _clean(
    raw: RawTable,
    origin: str,
    labels: Sequence[str] | None,
    names: Mapping[str, str],
    declared: Sequence[str],
) -> tuple[Table, dict[str, list[int]]]:
    """Return the good rows of a split, and the numbers of the bad ones by what is wrong.

    Args:
        raw: the split.
        origin: what messages call it.
        labels: of every row, as the source has them.
        names: what known labels are called.
        declared: every name that there may be, for messages.
    """
    texts = _column(raw.values["text"], "text", origin)
    good: list[int] = []
    bad: dict[str, list[int]] = defaultdict(list)
    for row, text in enumerate(texts):
        reason = raw.row_errors.get(row)
        if reason is None and not text:
            reason = "no text"
        if reason is None and labels is not None and labels[row] not in names:
            unknown = f"label {labels[row]!r} (none of {format_truncated(declared)})"
            reason = unknown if labels[row] else "no label"
        if reason is None:
            good.append(row)
        else:
            bad[reason].append(row + 1)
    domains = _column(raw.values.get("domain", ()), "domain", origin, to_class_name)
    table = Table(
        origin=origin,
        text=tuple(texts[row] for row in good),
        label=None if labels is None else tuple(names[labels[row]] for row in good),
        domain=tuple(domains[row] for row in good) if domains else ("",) * len(good),
        row_numbers=tuple(row + 1 for row in good),
        columns=raw.columns,
    )
    return table, bad


def _with_context(raw: RawTable, origin: str, count: int) -> RawTable:
    """Return a split whose texts have up to ``count`` earlier ones of their dialogue behind."""
    if not count:
        return raw
    keys = ("text", "dialogue", "turn")
    texts, dialogues, turns = (_column(raw.values[key], key, origin) for key in keys)
    texts, lost = join_context(texts, dialogues, turns, count)
    adrift = dict.fromkeys(lost, "no dialogue or no turn number")
    return replace(
        raw, values={**raw.values, "text": texts}, row_errors=adrift | dict(raw.row_errors)
    )


def _column(
    values: Sequence[object], key: str, origin: str, read: Callable[[object], str] = to_text
) -> list[str]:
    try:
        return [read(value) for value in values]
    except TypeError as error:
        message = f"Expected $legacy_key of {origin} to hold one text a row, not {error}."
        raise DataError(message, key=f"data.{key}_column", hint="Try another column.") from error


def _labels(raw: RawTable, origin: str) -> list[str]:
    """Return the name of every label of a split; two spellings of one name are an error."""
    values = raw.values["label"]
    if raw.classes is not None:  # integers count the classes, and -1 stands for no label
        numbers = dict(enumerate(raw.classes)) | {-1: None}
        values = [numbers.get(v, v) if isinstance(v, int) else v for v in values]
    try:
        names = [to_class_name(value) for value in values]
    except TypeError as error:
        message = f"Expected $legacy_key of {origin} to hold one label a row, not {error}."
        raise DataError(
            message, key="data.label_column", hint="Try a single-label column."
        ) from error
    spellings = {value.strip() for value in values if isinstance(value, str)}
    for spelling in sorted(spellings):
        if to_class_name(spelling) != spelling and to_class_name(spelling) in spellings:
            relation = f"be spelt like {to_class_name(spelling)!r}, which is there too"
            raise DataError(
                expected(f"label of {origin}", spelling, relation, "one spelling in the file")
            )
    return names

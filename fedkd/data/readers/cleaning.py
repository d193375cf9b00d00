"""Validation and normalization of the raw input and label columns of a data source."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from itertools import compress
from statistics import multimode
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.columns.cells import Cells, Coded, to_cells
from fedkd.columns.people import MIN_COUNT
from fedkd.columns.splits import parse_splits
from fedkd.data.bins import assign_bins, bin_names
from fedkd.data.readers.images import apply_image_schema
from fedkd.data.readers.tables import (
    INPUT_ROLE,
    SPLIT_ROLE,
    TIED_VOTES,
    ColumnNames,
    RawTable,
    Table,
)
from fedkd.data.samples import MAX_LISTED, format_truncated, select_rows
from fedkd.data.schema import Column, DataSchema, apply_schema
from fedkd.data.schema.cells import NamedNumber, is_missing, strip_limit
from fedkd.data.schema.notations import respell_numbers
from fedkd.data.types import get_input_type
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import TextPairs, Texts
from fedkd.data.unlabeled import blank_codes
from fedkd.errors import SEE_CHECK, DataError, Notice
from fedkd.text import NA_MARKERS, to_number, to_text

HOLD_OUT_HINT = "To test on held-out training samples, set only `data.source = { train = '…' }`."
_MAX_OUTSIDE_FRACTION = 0.02
_REMOTE_WIDTHS = 3  # of all bins together
_MAX_FILLED = 0.05  # labeled rows that have an input, per person who has it on another row
_INTEGRAL_FLOAT = re.compile(r"(-?(?:0|[1-9]\d*))\.0+", re.ASCII)
_INDEX = re.compile(r"0|[1-9]\d{0,8}", re.ASCII)
_NUMBER = re.compile(r"[+-]?\d+(\.\d+)?", re.ASCII)


def clean_tables(
    raw: Mapping[str, RawTable],
    origins: Mapping[str, str],
    columns: ColumnNames,
    declared: Sequence[str] | None,
) -> tuple[dict[str, Table], tuple[str, ...]]:
    """Keep the rows that have a usable input and, if labels are required, a valid label.

    Args:
        raw: Raw tables by split.
        origins: Name of each split to show in messages.
        columns: Column selection and the policy for invalid rows.
        declared: Class names declared by the source, or None to infer them from the labels.

    Returns:
        The tables by split, and one warning for each reason that rows were dropped.

    Raises:
        DataError: If a column has non-scalar values, a split ends up empty, or there are invalid
            rows and ``columns.on_bad_rows`` is "error".
    """
    if not columns.infer_labels:
        raw = {split: _blank_nested_cells(table) for split, table in raw.items()}
    labeled = {split: table for split, table in raw.items() if "label" in table.values}
    targets = {}
    if columns.bins:
        targets = {s: _read_target(table.values["label"], columns) for s, table in labeled.items()}
        targets = {split: blank_codes(target, columns.bins) for split, target in targets.items()}
        labels = {s: _bin_labels(targets[s], columns.bins) for s in labeled}
    else:
        labels = {s: _labels(table, origins[s], columns) for s, table in labeled.items()}
    distinct = set[str]().union(*(cells.values for cells in labels.values()))
    names, doubts = _match_labels(distinct, declared, infer=columns.infer_labels)
    if not columns.label_required:
        names[""] = ""
    tables = {}
    problems = []
    warnings = []
    for split, raw_table in raw.items():
        # As in `predict`, the other test rows must not affect how a cell is read.
        options = replace(columns, infer_types=False) if split == "test" else columns
        built = _with_inputs(raw_table, origins[split], options)
        _refuse_split_records(built, labels.get(split), origins[split], columns)
        tables[split], invalid = _clean(
            built,
            origins[split],
            labels.get(split),
            names,
            declared or (),
            target=targets.get(split),
            keeps_half_pairs=columns.keeps_half_pairs,
        )
        is_unlabeled = not tables[split].inputs and "no label" in invalid
        if split == "test" and (
            is_unlabeled or (columns.label_required and _hides_test_labels(labels, declared))
        ):
            raise DataError(  # Benchmarks such as GLUE hide their test labels.
                f"The test split, {origins[split]}, has no labels.",
                code="unlabeled_test_split",
                hint="Give a labeled split as the test set, as in `data.source = { train = …, "
                f"test = … }}` with the validation split. {HOLD_OUT_HINT}",
            )
        for reason, rows in invalid.items():
            noun = "row" if len(rows) == 1 else "rows"
            numbers = format_truncated(rows)
            problem = f"{len(rows)} {noun} of {origins[split]} with {reason} ({noun} {numbers})"
            problems += [] if reason == TIED_VOTES else [problem]
            shareable = f"Unlabeled or invalid rows were dropped. {SEE_CHECK}"
            warnings.append(
                Notice(
                    f"{'Skipped' if columns.counts_blank_rows else 'Dropped'} {problem}.",
                    code="bad_rows",
                    shareable=shareable,
                    rows=rows[:MAX_LISTED],
                    count=len(rows),
                )
            )
    if problems and columns.on_bad_rows == "error":
        more = f"; and {len(problems) - MAX_LISTED} more" if len(problems) > MAX_LISTED else ""
        message = f"Found {'; '.join(problems[:MAX_LISTED])}{more}."
        hint: str | None = "Fix the data, or set `data.on_bad_rows = 'drop'`."
        listed = [row for warning in warnings[:MAX_LISTED] for row in warning.details["rows"]]
        raise DataError(message, code="bad_rows", value=listed, hint=hint)
    for split, table in tables.items():
        if not table.inputs:
            message = f"There are no valid rows: {'; '.join(problems) or 'the file is empty'}."
            hint = HOLD_OUT_HINT if split == "test" else None
            if declared and problems:
                hint = "Check the declared classes, such as in a labels.json beside the data."
            raise DataError(message, file=origins[split], code="empty_file", hint=hint)
        if columns.bins and (target := table.samples.target) is not None:
            warnings += _find_outside_bins(target, columns.bins, table.origin)
    tables, inferred = apply_image_schema(tables, columns)
    skipped = (text for table in raw.values() for text in table.warnings)
    return tables, (*warnings, *doubts, *skipped, *inferred)


def _refuse_split_records(
    raw: RawTable, labels: Coded | None, origin: str, columns: ColumnNames
) -> None:
    """Refuse inputs that are only on a person's unlabeled rows, as with one row per event."""
    if not (labels and columns.infer_labels and columns.label_required):  # not so under DP
        return
    if not (isinstance(raw.inputs, TableRows) and "group" in raw.values and "" in labels.values):
        return
    is_labeled = labels.apply(bool, bool)
    people = Coded.of(raw.values["group"]).codes
    is_other_row = ~is_labeled & np.isin(people, people[is_labeled])
    min_people = max(MIN_COUNT, len(np.unique(people[is_labeled])) / 2)
    stranded = []
    for name in raw.inputs.columns if is_other_row.sum() >= min_people else ():
        is_filled = ~Coded.of(raw.inputs.unparsed(name)).apply(is_missing, bool)
        count = len(np.unique(people[is_filled & is_other_row]))
        if count >= min_people and np.count_nonzero(is_filled & is_labeled) <= _MAX_FILLED * count:
            stranded.append(repr(name))
    if stranded:
        raise DataError(
            f"In {origin}, the inputs {format_truncated(stranded)} are only on rows without a "
            "label, while other rows of the same people have the labels.",
            code="split_records",
            hint=f"Give each person one row with `df.groupby({columns.group!r}, as_index=False)"
            ".first()`, or remove those columns.",
        )


def _hides_test_labels(labels: Mapping[str, Coded], declared: Sequence[str] | None) -> bool:
    """Return whether every test label is the usual placeholder, -1, and that is no class."""
    found = {split: set(cells.values) for split, cells in labels.items()}
    return found.get("test") == {"-1"} and "-1" not in {*(declared or ()), *found.get("train", ())}


def to_target(cells: Sequence[object], schema: DataSchema | None = None) -> Float64Array:
    """Convert cells to numbers, with NaN for all that are not finite, shape (num_rows,).

    A limit, such as "<5", is read as its number.

    Args:
        cells: The cells of a label column.
        schema: A schema of that one column. A number's notation and missing-value codes apply.
    """
    if schema and (column := schema.fields[0]).kind == "number":
        return apply_schema(schema, {column.name: to_cells(cells)})[0][column.name]
    target, rows, others = to_cells(cells).split_numbers(shortcuts=False)
    target[rows] = others.apply(_number_or_nan, np.float64)
    return np.where(np.isfinite(target), target, math.nan)


def _read_target(cells: Sequence[object], columns: ColumnNames) -> Float64Array:
    """Read one file's quantity, in its own notation unless DP rules that out."""
    schema = columns.label_schema or DataSchema(fields=(Column(name="label", type="number"),))
    (name,) = schema.names
    own = respell_numbers(schema, {name: cells}) if columns.infer_labels else {}
    return to_target(own.get(name, cells), columns.label_schema)


def _number_or_nan(cell: object) -> float:
    if isinstance(cell, NamedNumber):
        return cell.number
    with suppress(TypeError, ValueError):
        return to_number(strip_limit(to_text(cell)))
    return math.nan


def _bin_labels(target: Float64Array, edges: Sequence[float]) -> Coded:
    """Return the name of each value's bin, or "" if the value is missing."""
    names = np.array([*bin_names(edges), ""], object)
    return Coded.of_strings(names[np.where(np.isnan(target), -1, assign_bins(target, edges))])


def _find_outside_bins(target: Float64Array, edges: Sequence[float], origin: str) -> list[Notice]:
    """Warn about many labels outside the bins, or remote ones. Drafted bins leave out a few."""
    excess = np.maximum(edges[0] - target, target - edges[-1])
    count = int((excess > 0).sum())
    are_many = count > max(2 * MIN_COUNT, _MAX_OUTSIDE_FRACTION * len(target))
    if not (are_many or excess.max(initial=0) > _REMOTE_WIDTHS * (edges[-1] - edges[0])):
        return []
    message = (
        f"{count} labels of {origin} are outside {edges[0]:g} to {edges[-1]:g}, and count toward "
        "the first or last bin. Check their unit and missing-value codes, or widen `labels.bins`."
    )
    return [Notice(message, code="outside_bins", count=count)]


def match_class_names(labels: Iterable[str], declared: Sequence[str] | None) -> dict[str, str]:
    """Map each valid raw label to its class name.

    If no label is a declared name and no name is an integer, integer labels are zero-based indices
    into ``declared``. Raises :class:`DataError` if they appear to be one-based.
    """
    distinct = {label for label in labels if label}
    if declared is None or distinct <= set(declared):
        return {label: label for label in distinct}
    if distinct.isdisjoint(declared) and not any(map(_INDEX.fullmatch, declared)):
        indices = {int(label) for label in distinct if _INDEX.fullmatch(label)}
        if 0 not in indices and max(indices, default=None) == len(declared):
            message = f"Labels must index the classes {format_truncated(declared)} from 0, not 1."
            hint = "Use class names as labels, or add a class name for label 0."
            raise DataError(message, code="one_based_labels", hint=hint)
        return {str(index): name for index, name in enumerate(declared) if index in indices}
    return match_letter_case(distinct, declared) | {name: name for name in declared}


def match_letter_case(labels: Iterable[str], declared: Sequence[str]) -> dict[str, str]:
    """Match each label to the only class that differs from it at most in its letter case."""
    counts = Counter(map(str.lower, declared))
    classes = {name.lower(): name for name in declared if counts[name.lower()] == 1}
    return {label: classes[label.lower()] for label in labels if label.lower() in classes}


def _match_labels(
    labels: Collection[str], declared: Sequence[str] | None, *, infer: bool
) -> tuple[dict[str, str], list[Notice]]:
    """Match labels to classes. Without ``infer``, no label affects another, and doubts warn."""
    if infer or declared is None:
        return match_class_names(labels, declared), []
    names = match_letter_case(labels, declared) | {name: name for name in declared}
    if not any(map(_INDEX.fullmatch, declared)):
        names |= {str(index): name for index, name in enumerate(declared)}
    try:
        match_class_names(labels, declared)
    except DataError as error:
        return names, [Notice(str(error), code="one_based_labels", shareable=True)]
    return names, []


def _blank_nested_cells(raw: RawTable) -> RawTable:
    """Empty the texts, labels and IDs that are not single values, which invalidates their rows."""

    def blank(cell: object, read: Callable[[object], str]) -> object:
        with suppress(TypeError):
            read(cell)
            return cell
        return None

    values = dict(raw.values)
    for role in ("text", "label", "group"):
        if role in values:
            read = to_label if role == "label" else to_text
            values[role] = [blank(cell, read) for cell in values[role]]
    return replace(raw, values=values)


def to_class_name(value: object) -> str:
    """Convert a raw label to a class name, or to "" if it is missing.

    Leading zeros are kept ("007" is not "7"), but 1.0 becomes "1", because tools such as pandas
    write integer columns with missing values as floats.
    """
    if type(value) is int or (isinstance(value, float) and value.is_integer()):
        return str(int(value))
    text = to_text(value)
    match = _INTEGRAL_FLOAT.fullmatch(text)
    return match[1] if match else text


def to_label(value: object) -> str:
    """Like :func:`to_class_name`, but unwrap a list of one label, or take the majority of votes.

    Example:
        >>> to_label(["b", "a", "b"]), to_label(["a"]), to_label(["a", "b"]), to_label([0, 1, 0])
        ('b', 'a', '', '')
    """
    if isinstance(value, list):
        winners = multimode(value) if are_votes(value) else value
        value = winners[0] if len(winners) == 1 else None
    return to_class_name(value)


def are_votes(cell: object) -> bool:
    """Return whether a cell is a list that repeats a name, which no set of labels does."""
    if not (isinstance(cell, list) and all(isinstance(item, str) for item in cell)):
        return False
    return len(set(cell)) < len(cell)


def sort_class_names(names: Iterable[str]) -> tuple[str, ...]:
    """Sort the distinct class names: numerically if all are numbers, otherwise alphabetically."""
    distinct = set(names)
    if all_numeric(distinct):
        return tuple(sorted(distinct, key=lambda name: (Decimal(name), name)))
    return tuple(sorted(distinct))


def all_numeric(names: Iterable[str]) -> bool:
    """Return whether every name is a decimal number."""
    return all(map(_NUMBER.fullmatch, names))


def _clean(
    raw: RawTable,
    origin: str,
    labels: Coded | None,
    names: Mapping[str, str],
    declared: Sequence[str],
    *,
    target: Float64Array | None,
    keeps_half_pairs: bool,
) -> tuple[Table, dict[str, list[int]]]:
    """Return the valid rows of a split, and the one-based numbers of invalid rows by reason."""
    assert raw.inputs is not None
    invalid_samples = raw.inputs.invalid_samples()
    if keeps_half_pairs and isinstance(raw.inputs, TextPairs):
        pairs = raw.inputs
        invalid_samples = {i: reason for i, reason in invalid_samples.items() if not any(pairs[i])}
    errors = {**invalid_samples, **raw.row_errors}
    missing = "no label" if target is None else "no number as the label"
    is_unknown = labels.apply(lambda label: label not in names, bool) if labels else np.empty(0)
    for row in np.flatnonzero(is_unknown).tolist():
        if labels and row not in errors:
            label = labels[row]
            unknown = f"the label {label!r}, which is not one of {format_truncated(declared)}"
            errors[row] = unknown if label else missing
            cell = raw.values["label"][row]
            if are_votes(cell):
                errors[row] = unknown if label else TIED_VOTES
            elif isinstance(cell, list) and len(cell) > 1:
                errors[row] = "several labels, which need a reduction as in examples/multi_label.py"
    annotations: dict[str, Any] = {
        role: _column(cells, role, origin, to_class_name)
        for role, cells in raw.values.items()
        if role not in ("text", "label") and not role.startswith((INPUT_ROLE, SPLIT_ROLE))
    }
    if target is not None:
        annotations["target"] = target
    groups = annotations.get("group", ())
    for row in compress(range(len(groups)), map({"", *NA_MARKERS}.__contains__, groups)):
        errors.setdefault(row, "no ID in the group column")
    is_valid = np.ones(len(raw), bool)
    is_valid[list(errors)] = False
    valid = np.flatnonzero(is_valid)
    invalid = defaultdict(list)
    for row in sorted(errors):
        invalid[errors[row]].append(row + 1)
    table = Table(
        origin=origin,
        inputs=raw.inputs[valid] if invalid else raw.inputs,
        label=None if labels is None else tuple(labels.apply(names.get)[valid].tolist()),
        row_numbers=tuple((valid + 1).tolist()) if invalid else range(1, len(raw) + 1),
        columns=raw.columns,
        annotations={**select_rows(annotations, valid), **_read_splits(raw, valid)},
    )
    return table, invalid


def _read_splits(raw: RawTable, rows: Int64Array) -> dict[str, tuple[str, ...]]:
    """Return the split of each of these rows, from every column that names one for any."""
    splits = {
        role: parse_splits(role.removeprefix(SPLIT_ROLE), cells)[rows].tolist()
        for role, cells in raw.values.items()
        if role.startswith(SPLIT_ROLE)
    }
    return {role: tuple(names) for role, names in splits.items() if any(names)}


def _with_inputs(raw: RawTable, origin: str, columns: ColumnNames) -> RawTable:
    """Build the inputs from their columns."""
    if raw.inputs is not None:
        return raw
    if "text" not in raw.values:
        cells = _input_columns(raw.values)
        kind = get_input_type(columns.input_type or "text")
        try:
            if kind is TableRows and not columns.infer_types:
                return replace(raw, inputs=_untyped_rows(raw, origin))
            return replace(raw, inputs=kind.from_columns(cells, origin, raw.root))
        except TypeError as error:
            message = f"The columns $value of {origin} are not {kind.name!r} inputs ({error})."
            raise DataError(message, key="data.input_columns", value=list(cells)) from error
    texts = _column(raw.values["text"], "text", origin)
    return replace(raw, inputs=Texts(texts))


def _input_columns(values: Mapping[str, Sequence[Any]]) -> dict[str, Sequence[Any]]:
    roles = (role for role in values if role.startswith(INPUT_ROLE))
    return {role.removeprefix(INPUT_ROLE): values[role] for role in roles}


def _untyped_rows(raw: RawTable, origin: str) -> TableRows:
    """Return rows whose shown cells a schema will read, and whose stored cells give their keys."""
    rows = TableRows.from_columns(_input_columns(raw.values), origin, None, infer=False)
    if not raw.literal_values:
        return rows
    stored = _input_columns({**raw.values, **raw.literal_values})
    keyed = TableRows.from_columns(stored, origin, None, infer=False)
    return replace(keyed, raw_cells=rows.raw_cells)


def _column(
    values: Sequence[object], key: str, origin: str, read: Callable[[object], str] = to_text
) -> list[str]:
    try:
        if isinstance(values, Cells):
            return list(values.coded.apply(read))
        return [read(value) for value in values]
    except TypeError as error:
        message = f"The {key} column of {origin} must have one value per row, not {error}."
        raise DataError(f"{message} Check $key.", key=f"data.{key}_column") from error


def _labels(raw: RawTable, origin: str, columns: ColumnNames) -> Coded:
    """Convert a split's labels to class names, rejecting mixed spellings such as 1 and 1.0."""
    cells = Coded.of(raw.values["label"])
    values = cells.values.tolist()
    if raw.classes is not None:  # integers are class indices, and -1 means unlabeled
        numbers = dict(enumerate(raw.classes)) | {-1: None}
        values = [numbers.get(v, v) if isinstance(v, int) else v for v in values]
    if schema := columns.label_schema:
        codes = set(map(to_class_name, schema.missing_codes(schema.fields[0])))
        pairs = zip(values, _column(values, "label", origin, to_label), strict=True)
        values = [None if name in codes else value for value, name in pairs]
    names = _column(values, "label", origin, to_label)
    spellings = {value.strip() for value in values if isinstance(value, str)}
    for spelling in sorted(spellings) if columns.infer_labels else ():
        if to_class_name(spelling) != spelling and to_class_name(spelling) in spellings:
            message = f"The labels include both $value and {to_class_name(spelling)!r}. Use one."
            raise DataError(message, value=spelling, file=origin, code="inconsistent_labels")
    return cells.rename(names)

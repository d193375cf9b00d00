"""The doubts that ``fedkd init`` asks about, and the kinds of target that it refuses."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int32Array, Int64Array
from fedkd.app.infer.data_profile import (
    MAX_CLASSES,
    MAX_GUESSED_CLASSES,
    MAX_LEVELS,
    MAX_NAMED_CLASSES,
    NAMES,
    TABLE_NAMES,
    ColumnRoles,
    Columns,
    has_few_values,
    has_titles,
    infer_column_roles,
    is_identifier,
    is_metadata,
)
from fedkd.app.infer.value_counts import ValueCounts, count_values, distinct_pairs, encode_spellings
from fedkd.columns.cells import chain_cells, representative_rows, to_cells
from fedkd.columns.names import IDENTIFIER, NUMBERED, matches
from fedkd.data.readers.cleaning import all_numeric, sort_class_names, to_label, to_target
from fedkd.data.samples import format_truncated
from fedkd.data.schema import Column, DataSchema
from fedkd.data.schema.draft import find_missing_codes, infer_type
from fedkd.errors import SEE_MULTI_LABEL, DataError, Notice

NO_COLUMN = "none"
_MIN_GROUPS = 10  # Fewer distinct IDs are more likely a category.
_MIN_UNNAMED_GROUPS = 20
_MIN_SHARED_CORRELATION = 0.5  # between the log frequencies of a code at one site and at the others
_MAX_COINCIDENCE = 1e-9  # probability that a column is constant for each ID by chance
_ID = re.compile(r"\d+|(?=.*\d)(?=.*[^\W\d])[\w-]+")  # integers, or letters with digits
_MIN_MULTI_LABEL_FRACTION = 0.05  # Fewer rows are annotation conflicts, which are dropped.
_MIN_NUMERIC_FRACTION = 0.9
_LABEL_SEPARATOR = re.compile(r"[|;,]")
_ONE_LABEL = "fedkd predicts one class or number per sample."


@dataclass(frozen=True)
class Question:
    """A choice that the data does not settle.

    Attributes:
        text: The question, preceded by what was found.
        option: The command line option that answers it.
        choices: The plausible values of that option, most likely first.
        guess: The choice to take, with a warning, if nobody can be asked. None if it is needed.
    """

    text: str
    option: str
    choices: tuple[str, ...]
    guess: str | None = None


def text_question(columns: Columns, roles: ColumnRoles, known: ColumnRoles) -> Question | None:
    """Ask whether a file that was taken for texts is a table, if it has several other features."""
    if known.text is not None or not roles.text or roles.text == "text":
        return None
    table = infer_column_roles(columns, replace(known, text=""))
    counts = count_values(columns)
    features = [
        name
        for name in table.features
        if name not in (roles.text, roles.label, roles.domain) and not is_metadata(name)
        if len(counts[name]) > 1 and counts[name].words_per_row <= 1
    ]
    if len(features) < (3 if matches(roles.text, *NAMES["text"]) else 2):
        return None
    text = (
        f"The column {roles.text!r} holds text, but a text model would ignore "
        f"{format_truncated(features)}. Which is the text column, or {NO_COLUMN} for a table?"
    )
    return Question(text, "--text", (NO_COLUMN, roles.text), guess=NO_COLUMN)


def label_question(columns: Columns, roles: ColumnRoles) -> Question | None:
    """Ask for a table's label, unless its name or its position at the end singles it out."""
    label = roles.label
    if roles.text != "" or roles.input_type != "table" or label is None:
        return None
    if matches(label, *TABLE_NAMES["label"]):
        return None
    counts = count_values(columns)
    used = {label, *roles.features}
    names = [name for name in counts if name in used]
    first, last = names[0], names[-1]
    is_rival = {
        first: has_few_values(counts[first]) and not matches(first, TABLE_NAMES["feature"]),
        last: not matches(label, NAMES["nominal"]),  # which may be a continuous target
    }
    rivals = [name for name in is_rival if is_rival[name] and name != label]
    if not rivals:
        return None
    text = f"Which column is the label? It could be {' or '.join(map(repr, [label, *rivals]))}."
    return Question(text, "--label", (label, *rivals))


def find_group(
    columns: Columns, roles: ColumnRoles, index: Collection[str] = ()
) -> str | Question | None:
    """Return the column that clearly identifies people with several rows, or ask about others.

    Args:
        columns: The cells of each column.
        roles: The other roles. A guess never takes an input away, unless it is named like a person.
        index: The columns that are levels of a DataFrame's index, and so identify something.
    """
    counts = count_values(columns)
    taken = {roles.text, roles.label, roles.domain}
    if roles.input_type != "table":
        taken.update(roles.features)
    repeating = {}  # the number of distinct values of each column in which some repeat
    for name in (name for name in counts if name not in taken):
        count = counts[name]
        repeats = _MIN_GROUPS <= count.num_values < count.num_rows - count.num_empty
        if repeats and not has_titles(name, count):
            repeating[name] = count.num_values
    people = [name for name in repeating if matches(name, NAMES["person"])]
    if len(people) == 1 and not counts[people[0]].num_empty:  # Rows without an ID would be dropped.
        return people[0]
    levels = [n for n in repeating if n in index and infer_type(n, columns[n]).kind != "date"]
    candidates = people or levels
    if not candidates and not roles.text:
        many = [name for name, size in repeating.items() if size >= _MIN_UNNAMED_GROUPS]
        _, label_codes = encode_spellings(columns.get(str(roles.label), ()))
        with_attributes = _find_ids_with_attributes(many, counts)
        candidates = [
            name
            for name in many
            if matches(name, IDENTIFIER, NUMBERED)
            or _determines(columns[name], label_codes)
            or name in with_attributes
        ]
    if not candidates:
        return None
    name = candidates[0]
    text = (
        f"The column {name!r} has {repeating[name]} distinct values in {counts[name].num_rows} "
        "rows. If it identifies a person, their rows must stay in one split, or the scores are too "
        f"high. Which column identifies a person, or {NO_COLUMN}?"
    )
    is_named = bool(people) or matches(name, "id")
    loses_data = counts[name].num_empty or (name in roles.features and not is_named)
    return Question(text, "--group", (*candidates, NO_COLUMN), NO_COLUMN if loses_data else name)


def find_shared_codes(tables: Sequence[Columns]) -> list[str]:
    """Return the columns that are named like IDs, but hold codes that the sites have in common.

    A person's rows are at one site. A product's or a manager's are at many, and those with many
    rows at one site have many at the others. Sites that each number their own people from 1 share
    values too, but not their frequencies.

    Args:
        tables: The columns of each site. A column that is named like a person is never a code.
    """
    if len(tables) < 2:
        return []
    largest, *others = sorted(tables, key=lambda table: -max(map(len, table.values())))
    codes = []
    for name, count in count_values(largest).items():
        if matches(name, NAMES["person"], "id") or not is_identifier(name, count):
            continue
        if count.num_values == count.num_rows:  # Nothing repeats.
            continue
        elsewhere: Counter[str] = Counter()
        for table in others:
            for other in count_values({name: table.get(name, ())}).values():
                elsewhere.update(dict(zip(other.names, other.sizes.tolist(), strict=True)))
        sizes = np.array([count.sizes, [elsewhere[value] for value in count.names]])
        shared = sizes[:, (sizes[1] > 0) & ~count.is_empty]
        is_common = 2 * shared[0].sum() > count.num_rows and shared.shape[1] >= _MIN_UNNAMED_GROUPS
        varies = is_common and np.ptp(shared, axis=1).all()
        if varies and np.corrcoef(np.log(shared))[0, 1] > _MIN_SHARED_CORRELATION:
            codes.append(name)
    return codes


def _determines(ids: Sequence[Any], label_codes: Int32Array) -> bool:
    """Return whether strings that mostly repeat have one label each, as a person's ID would."""
    num_ids, codes = encode_spellings(ids)
    if 2 * num_ids > len(ids) or len(distinct_pairs(codes, label_codes)) != num_ids:
        return False
    return not all_numeric(set(map(str, to_cells(ids).coded.values)) - {""})


def _find_ids_with_attributes(names: Iterable[str], counts: Mapping[str, ValueCounts]) -> set[str]:
    """Return the columns that look like IDs, each with a fixed value elsewhere, such as a sex.

    A column that follows ranges of the values, as an age group follows the age, is no evidence.
    """
    candidates = {name: counts[name] for name in names if _are_repeated_ids(counts[name])}
    if not candidates:
        return set()
    codes = np.column_stack([count.codes for count in counts.values()])
    num_distinct = np.array([len(count) for count in counts.values()])
    # The probability that two rows agree by chance, in each column.
    chances = np.array([np.square(c.sizes / c.num_rows).sum() for c in counts.values()])
    found = set()
    for name, ids in candidates.items():
        num_repeats = ids.num_rows - ids.num_empty - ids.num_values
        is_evidence = chances <= _MAX_COINCIDENCE ** (1 / num_repeats)
        # Only a column with fewer values can change often enough, which excludes the IDs' own.
        is_evidence &= 2 * num_distinct < ids.num_values
        fixed = _fixed_columns(ids, codes, np.flatnonzero(is_evidence))
        if not len(fixed):
            continue
        rows = dict(zip(ids.names, representative_rows(ids.codes), strict=True))
        in_order = [rows[key] for key in sort_class_names(filter(None, rows))]
        num_changes = np.count_nonzero(np.diff(codes[np.ix_(in_order, fixed)], axis=0), axis=0)
        expected = (1 - chances[fixed]) * (ids.num_values - 1)  # if the IDs are arbitrary
        if (num_changes > np.maximum(expected / 2, 2 * num_distinct[fixed])).any():
            found.add(name)
    return found


def _are_repeated_ids(count: ValueCounts) -> bool:
    """Return whether all values are spelled like IDs, and have two rows or more on average."""
    if count.num_rows - count.num_empty < 2 * count.num_values:
        return False
    return all(map(_ID.fullmatch, filter(None, map(to_label, count.values))))


def _fixed_columns(ids: ValueCounts, codes: Int32Array, columns: Int64Array) -> Int64Array:
    """Return those of the ``columns`` that have a single value for each ID.

    Args:
        ids: The IDs. Rows without one are ignored.
        codes: The table's encoded values, shape (num_rows, num_columns).
        columns: Indices into its columns, shape (num_candidates,).
    """
    peers = representative_rows(ids.codes)[ids.codes]
    rows = np.flatnonzero(~ids.is_empty[ids.codes])
    start = 0
    # A few rows rule out nearly all columns, so the blocks start small and double in size.
    while len(columns) and start < len(rows):
        block = rows[start : 2 * start + 1, None]
        columns = columns[(codes[block, columns] == codes[peers[block], columns]).all(axis=0)]
        start += len(block)
    return columns


def target_schema(tables: Iterable[Columns], roles: ColumnRoles) -> DataSchema | None:
    """Declare a table's numeric label if it has a notation or missing-value codes."""
    if roles.label is None or not roles.features or roles.input_type != "table":
        return None
    column = infer_type(
        roles.label, chain_cells(t[roles.label] for t in tables if roles.label in t)
    )
    is_special = column.kind == "number" and column != Column(name=roles.label, type="number")
    return DataSchema(fields=(column,)) if is_special else None


def read_target(cells: Sequence[Any], schema: DataSchema | None = None) -> Float64Array | None:
    """Return a label column's numbers, shape (num_valid,), or None if it is not numeric.

    Args:
        cells: The column's cells. Codes such as -999 are left out, since they would distort a bin.
        schema: The result of :func:`target_schema`.
    """
    cells = to_cells(cells)
    target = to_target(cells, schema)
    codes = list(map(float, find_missing_codes(target)))
    numbers = target[~np.isnan(target) & ~np.isin(target, codes)]
    words = set(map(str, cells.select(np.flatnonzero(np.isnan(target))).coded.values))
    words -= schema.missing_codes(schema.fields[0]) if schema else set()
    num_distinct = len(np.unique(numbers))
    is_numeric = num_distinct >= _MIN_NUMERIC_FRACTION * (num_distinct + len(words - {"", "None"}))
    return numbers if is_numeric and num_distinct > 1 else None


def is_continuous(label: str, target: Float64Array, *, is_table: bool) -> bool | None:
    """Guess whether numeric labels are a quantity rather than class codes. None means unclear.

    Args:
        label: Name of the label column.
        target: Its numbers, shape (num_samples,).
        is_table: Whether the inputs are table rows. Texts and images often have many classes.
    """
    values = np.unique(target)
    if len(values) <= MAX_LEVELS:
        return False
    if (values % 1).any():
        return True
    if matches(label, NAMES["nominal"]):
        return False
    are_indices = values[0] in (0, 1) and values[-1] - values[0] == len(values) - 1
    if are_indices and matches(label, *NAMES["label"][: 1 if is_table else 2]):
        return False
    may_be_classes = len(values) <= min(MAX_NAMED_CLASSES, len(target) / 2)
    if are_indices and may_be_classes and matches(label, *TABLE_NAMES["label"]):
        return None
    is_many = len(values) > (MAX_CLASSES if are_indices else MAX_GUESSED_CLASSES)
    return True if is_many else None


def refuse_several_targets(columns: Columns, label: str) -> None:
    """Raise :class:`DataError` if ``--label`` lists several columns."""
    names = [name.strip() for name in label.split(",")]
    if label in columns or len(names) < 2 or not set(names) <= set(columns):
        return
    if pair := find_survival_columns({name: columns[name] for name in names}):
        raise _survival_error(*pair)
    message = f"$key is $value, but multi-label targets are not supported: {_ONE_LABEL}"
    raise DataError(
        message, key="--label", value=label, code="multi_label_target", hint=SEE_MULTI_LABEL
    )


def check_label_lists(label: str, cells: Sequence[Any], *, is_chosen: bool) -> list[Notice]:
    """Raise :class:`DataError` if many cells hold several labels, as lists or like "a|b".

    Strings may also be the names of classes, so they only warn if the user chose the column.
    """
    singles = {cell.strip() for cell in cells if isinstance(cell, str)}

    def has_several(cell: object) -> bool:
        if not isinstance(cell, str):
            return isinstance(cell, list) and len(cell) > 1
        if cell.startswith("[") and cell.endswith("]"):  # a list that pandas wrote to a CSV file
            return "," in cell and not re.fullmatch(r"\[[-\d. ]+,[-\d. ]+\]", cell)
        parts = [part.strip() for part in _LABEL_SEPARATOR.split(cell)]
        is_decimal = len(parts) == 2 and "," in cell and all_numeric(parts)
        return len(parts) > 1 and singles.issuperset(parts) and not is_decimal

    count = sum(map(has_several, cells))
    if count <= _MIN_MULTI_LABEL_FRACTION * len(cells):
        return []
    if is_chosen and singles:
        text = (
            f"{count} of {len(cells)} rows seem to have several labels in {label!r}, such as "
            f"{next(filter(has_several, cells))!r}. Each combination is read as one class. "
            f"{SEE_MULTI_LABEL}"
        )
        return [Notice(text, code="multi_label_target", column=label)]
    message = (
        f"{count} of {len(cells)} rows have several labels in the column $value, but "
        f"multi-label targets are not supported: {_ONE_LABEL}"
    )
    raise DataError(
        message, key="--label", value=label, code="multi_label_target", hint=SEE_MULTI_LABEL
    )


def find_survival_columns(columns: Columns) -> tuple[str, str] | None:
    """Return a follow-up time and the indicator of its event or censoring, if both are present."""
    times = [n for n in columns if matches(n, TABLE_NAMES["time"])]
    times = [name for name in times if read_target(columns[name]) is not None]
    events = [n for n in columns if matches(n, TABLE_NAMES["event"])]
    events = [name for name in events if 2 <= len(set(map(str, columns[name])) - {""}) <= 3]
    return (times[0], events[0]) if times and events else None


def refuse_survival(columns: Columns, guess: str | None) -> None:
    """Raise :class:`DataError` if the label would be guessed beside a censored time."""
    pair = find_survival_columns(columns)
    if pair is None:
        return
    is_named = guess is not None and guess not in pair and matches(guess, *TABLE_NAMES["label"])
    if not is_named:
        raise _survival_error(*pair)


def check_survival(columns: Columns, label: str, inputs: Collection[str]) -> list[Notice]:
    """Warn if names suggest that the label is a censored time, or the event that ends an input.

    A follow-up time gives only part of the label away, so its values look like any good predictor.
    """
    time, event = find_survival_columns(columns) or (None, None)
    if time == label:
        text = (
            f"The label {time!r} is read as an exact value. If {event!r} says whether it is "
            "censored, the predictions are biased: predict whether the event occurred within a "
            "fixed time."
        )
    elif event == label and time in inputs:
        text = (
            f"Beside the label {event!r}, the input {time!r} is named like a follow-up time. If it "
            "ends with the event, remove it from the inputs, or the scores will be too good. If it "
            "is known at prediction time, there is nothing to fix."
        )
    else:
        return []
    return [Notice(text, code="survival_target", column=time)]


def _survival_error(time: str, event: str) -> DataError:
    return DataError(
        f"The columns {time!r} and {event!r} look like a survival target, a time to an event with "
        "censoring. Survival analysis is not supported.",
        key="--label",
        value=[time, event],
        code="survival_target",
        hint="Add a column that says whether the event occurred within a fixed time, drop the rows "
        "censored before it, and pass it as `--label`. Any other column can be passed too.",
    )

"""The doubts that ``fedkd init`` asks about, and the kinds of target that it refuses."""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.columns.cells import chain_cells, to_cells
from fedkd.columns.names import matches
from fedkd.columns.typical_names import NAMES, TABLE_NAMES, is_metadata
from fedkd.data.readers.cleaning import are_votes, to_target
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    Columns,
    has_few_values,
    infer_column_roles,
)
from fedkd.data.roles.options import NO_COLUMN, option
from fedkd.data.roles.value_counts import count_values
from fedkd.data.samples import format_truncated
from fedkd.data.schema import Column, DataSchema
from fedkd.data.schema.draft import infer_type
from fedkd.data.schema.notations import unify_notations
from fedkd.data.schema.special_values import find_missing_codes
from fedkd.errors import SEE_MULTI_LABEL, DataError, Notice

_MIN_MULTI_LABEL_FRACTION = 0.05  # Fewer rows are annotation conflicts, which are dropped.
_MIN_NUMERIC_FRACTION = 0.9
# Any run of spaces or symbols, except those within words. The lookahead finds both runs in "c##r".
_LABEL_SEPARATOR = re.compile(r"(?=([^\w.'-]+))")
_LABEL_LIST = re.compile(r'(\{"\w+": ?)?\[.*,.*\]\}?')  # as pandas and Label Studio write to CSV
_NUMBER_PAIR = re.compile(r"[-\d. ]+[,/:][-\d. ]+|\[[-\d. ]+,[-\d. ]+\]")  # 1,5 or 1/2 or [0, 5]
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
    is_settled = known.text is not None or known.input_type == "text"
    if is_settled or not roles.text or roles.text == "text":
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


def pool_labels(tables: Iterable[Columns], label: str) -> Sequence[Any]:
    """Return the label's cells in all files that have it, with any numbers in one notation."""
    parts = unify_notations([{label: table[label]} for table in tables if label in table])
    return chain_cells(part[label] for part in parts)


def target_schema(tables: Iterable[Columns], roles: ColumnRoles) -> DataSchema | None:
    """Declare a table's numeric label if it has a notation or special values."""
    if roles.label is None or not roles.features or roles.input_type != "table":
        return None
    column = infer_type(roles.label, pool_labels(tables, roles.label))
    is_special = column.kind == "number" and column != Column(name=roles.label, type="number")
    return DataSchema(fields=(column,)) if is_special else None


def read_target(cells: Sequence[Any], schema: DataSchema | None = None) -> Float64Array | None:
    """Return a label column's numbers, shape (num_rows,), or None if it is not numeric.

    Args:
        cells: The column's cells. Codes such as -999 become NaN, since they would distort a bin.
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
    target[np.isin(target, codes)] = np.nan
    return target if is_numeric and num_distinct > 1 else None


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
    names = {cell.strip() for cell in cells if isinstance(cell, str)} - {""}
    plain = {name for name in names if not _NUMBER_PAIR.fullmatch(name)}
    separators = {name: found for name in plain if (found := _find_separator(name, names))}
    combined = {*separators, *filter(_LABEL_LIST.fullmatch, plain)}

    def has_several(cell: object) -> bool:
        if isinstance(cell, str):
            return cell.strip() in combined
        return isinstance(cell, list) and len(cell) > 1

    several = list(filter(has_several, cells))
    has_votes = 2 * sum(map(are_votes, several)) > len(several)
    if len(several) <= _MIN_MULTI_LABEL_FRACTION * len(cells) or has_votes:
        return []
    example = several[0]
    column = f"df[{label!r}]"
    separator = separators.get(str(example).strip())
    if isinstance(example, list):
        first = f"{column}.str[0]"
    elif separator and not any(separator in name for name in names - combined):
        first = f"{column}.str.split({separator!r}, regex=False).str[0]"
    else:
        first = f"{column}.replace({example!r}, CLASS)"
    found = f"{len(several)} of {len(cells)} rows seem to have several labels in"
    remedy = f"{SEE_MULTI_LABEL} To keep one label, write `{column} = {first}`."
    if is_chosen and names:
        text = (
            f"{found} {label!r}, such as {example!r}. Each combination is read as one class. "
            f"{remedy} If the combinations are classes of their own, there is nothing to fix."
        )
        return [Notice(text, code="multi_label_target", column=label)]
    if names:
        remedy += f" If the combinations are classes of their own, pass {option('--label', label)}."
    message = (
        f"{found} the column $value, such as {example!r}, but multi-label targets are not "
        f"supported: {_ONE_LABEL}"
    )
    raise DataError(message, key="--label", value=label, code="multi_label_target", hint=remedy)


def _find_separator(cell: str, classes: Collection[str]) -> str | None:
    """Return what follows the first class in a cell that names several, and otherwise None."""
    for match in _LABEL_SEPARATOR.finditer(cell):
        rest = cell[match.end(1) :]
        if cell[: match.start()] in classes and (rest in classes or _find_separator(rest, classes)):
            return match[1]
    return None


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

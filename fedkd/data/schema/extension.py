"""Carry an earlier student's schema over to the draft for its update."""

from collections.abc import Collection
from typing import Any

from fedkd.data.schema.model import Column, DataSchema
from fedkd.data.schema.validation import has_range_of_fractions


def cell_type(column: Column) -> str:
    """Return what a column's cells are, whether a model reads them as quantities or as codes."""
    return _base_type(column) + (f" in {column.unit}" if column.unit else "")


def _base_type(column: Column) -> str:
    if column.kind == "date":
        return "dates"
    return "strings" if column.type == "string" else "numbers"


def can_follow(column: Column, earlier: Column) -> bool:
    """Return whether a student that was trained on the ``earlier`` column can read this one.

    A column of yes and no becomes one of strings when it gains a third answer.
    """
    if column.fraction and earlier.unit == "%":
        return False
    return _base_type(column) == _base_type(earlier) or (
        earlier.type == "boolean" and column.kind == "category"
    )


def extend_draft(
    draft: DataSchema, earlier: DataSchema, names: Collection[str] | None = None
) -> DataSchema:
    """Give a draft the ranges, categories and words of an ``earlier`` schema too.

    New data may cover only a part of what the earlier student knows. A draft of them alone would
    leave the new student no way to read the rest. If ``names`` are given, other columns stay.
    """
    shared = {name for name in earlier.names if names is None or name in names}
    fields = tuple(
        _extend(column, earlier[column.name]) if column.name in shared else column
        for column in draft.fields
    )
    return draft.model_copy(update={"fields": fields, "image": earlier.image or draft.image})


def _extend(column: Column, earlier: Column) -> Column:
    if _base_type(column) != _base_type(earlier):
        return column
    if column.kind != earlier.kind:  # Fewer or other rows have led to another guess.
        return column if column.kind == "number" and earlier.type == "boolean" else earlier
    if column.fraction and not (earlier.fraction or has_range_of_fractions(earlier)):
        return earlier.model_copy(update={"bare_number": False, "unit": "%"})  # It knows 53% as 53.
    update: dict[str, Any] = {}
    if column.kind == "text":
        words = (*(earlier.vocabulary or ()), *(column.vocabulary or ()))
        update["vocabulary"] = tuple(dict.fromkeys(words))
    elif column.kind == "category":
        values = {str(value): value for each in (earlier, column) for value in _values(each)}
        listed = tuple(values.values())
        if column.constraints.enum:
            update["constraints"] = column.constraints.model_copy(update={"enum": listed})
        elif listed:
            update["categories" if column.categories else "frequent_values"] = listed
    elif "boolean" in (column.type, earlier.type):
        return earlier if column.type == "boolean" and earlier.type != "boolean" else column
    elif earlier.constraints.minimum is not None and earlier.constraints.maximum is not None:
        update = _extend_range(column, earlier)
    return column.model_copy(update=update)


def _values(column: Column) -> tuple[Any, ...]:
    return column.constraints.enum or column.categories or column.frequent_values or ()


def _extend_range(column: Column, earlier: Column) -> dict[str, Any]:
    """Return the properties of a numeric column that covers both, scaled as the earlier one is."""
    pair = earlier, column
    if earlier.format != column.format:  # The bounds of a date are written in its format.
        return {}
    bounds = {
        "minimum": min(pair, key=lambda each: each.bounds[0]).constraints.minimum,
        "maximum": max(pair, key=lambda each: each.bounds[1]).constraints.maximum,
    }
    special = {value.lower(): value for each in pair for value in each.special_values}
    return {
        "type": column.type if earlier.is_whole else earlier.type,
        "constraints": column.constraints.model_copy(update=bounds),
        "skewed": earlier.skewed,
        "typical_range": earlier.typical_range,
        "special_values": tuple(special.values()),
    }

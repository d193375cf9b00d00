"""The annotations in the exports of Label Studio, Argilla and Prodigy, as one label per row."""

import re
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import replace
from statistics import multimode
from typing import Any

from fedkd.data.readers.tables import INPUT_ROLE, TIED_VOTES, ColumnNames, RawTable

RESPONSES = ".responses"  # follows the name of a question in Argilla
_LISTED_ITEM = re.compile(r"""'([^']*)'|"([^"]*)"|(-?\d[\d.]*)""")


class Annotation(list[Any]):
    """The labels that most annotators of a task have chosen."""


class _Tie(Annotation):
    """The empty list of labels of a task whose annotators have no majority."""


def is_annotated(cells: Sequence[Any]) -> bool:
    """Return whether a column has the answers of annotators, rather than imported values."""
    return isinstance(cells, list) and not {Annotation, _Tie}.isdisjoint(map(type, cells))


def flatten_task(record: dict[str, Any]) -> dict[str, Any]:
    """Flatten a Label Studio task, and clear labels that a Prodigy annotator did not accept."""
    match record:
        case {"answer": "ignore", "_task_hash": _}:
            return record | dict.fromkeys(record.keys() & {"label", "accept", "answer"})
        case {"answer": "reject" | "ignore"}:
            return record | dict.fromkeys(record.keys() & {"label", "accept"})
        case {"data": dict(data), "annotations": list(annotations)}:
            votes: dict[str, list[set[str]]] = {}
            for annotation in annotations:
                for name, chosen in _read_choices(annotation).items():
                    votes.setdefault(name, []).append(chosen)
            return data | {name: _majority(cast) for name, cast in votes.items()}
    return record


def resolve_votes(table: RawTable, columns: ColumnNames) -> RawTable:
    """Replace Argilla's responses by their majority, and invalidate the rows of all ties.

    Args:
        table: The cells as a reader returns them, by role or else by name.
        columns: The selection that they were read with.
    """
    values = dict(table.values)
    for key, cells in table.values.items():
        name = columns.label if key == "label" and columns.label else key
        if name.endswith(RESPONSES) and not key.startswith(INPUT_ROLE):
            values[key] = list(map(_read_responses, cells))
        elif columns.infer_labels and is_annotated(cells):
            # A task that nobody has done keeps any imported value, such as a model's suggestion.
            values[key] = [cell if isinstance(cell, Annotation) else None for cell in cells]
    labels = values.get("label", ()) if columns.label and columns.label_required else ()
    rows = enumerate(labels if is_annotated(labels) else ())
    ties = {row: TIED_VOTES for row, cell in rows if isinstance(cell, _Tie)}
    return replace(table, values=values, row_errors={**table.row_errors, **ties})


def _read_choices(annotation: object) -> dict[str, set[str]]:
    """Return what one annotator of a Label Studio task has chosen, by question."""
    choices: dict[str, set[str]] = {}
    if isinstance(annotation, dict) and not annotation.get("was_cancelled"):
        for result in annotation.get("result") or ():
            match result:
                case {"value": {"choices": chosen} | {"rating": chosen}}:
                    new = map(str, chosen if isinstance(chosen, list) else [chosen])
                    choices.setdefault(result.get("from_name", "label"), set()).update(new)
    return choices


def _read_responses(cell: object) -> object:
    """Return the majority of a list with one answer per annotator. A CSV file spells that list."""
    if isinstance(cell, str) and cell.startswith("[") and cell.endswith("]"):
        lists = re.findall(r"\[([^][]*)\]", cell[1:-1])  # if each may choose several labels
        cell = list(map(_read_items, lists)) or _read_items(cell)
    if not isinstance(cell, list):
        return cell
    answers = (answer if isinstance(answer, list) else [answer] for answer in cell)
    return _majority({x for x in own if isinstance(x, str | int | float)} for own in answers)


def _read_items(text: str) -> list[str]:
    return list(map("".join, _LISTED_ITEM.findall(text)))


def _majority(votes: Iterable[Iterable[Hashable]]) -> Annotation:
    """Return the labels that most annotators have chosen. One who chose none has abstained."""
    first, *tied = multimode(filter(None, map(frozenset, votes))) or [frozenset()]
    return _Tie() if tied else Annotation(sorted(first, key=str))

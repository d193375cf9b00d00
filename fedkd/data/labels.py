"""The original type of class labels, which fedkd otherwise handles as names."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

import numpy as np

from fedkd._utils.array_checks import check_literal
from fedkd._utils.arrays import AnyArray
from fedkd._utils.files import write_json
from fedkd._utils.model_records import read_record
from fedkd.errors import ArgumentError, closest

LABELS_FILE = "label_spec.json"
LabelType = Literal["auto", "bool", "int", "float", "str"]
_DTYPES = {"bool": np.bool_, "int": np.int64, "float": np.float64}


@dataclass(frozen=True)
class LabelSpec:
    """The source and type of a student's labels.

    Attributes:
        column: Name of the label column in the training data.
        type: The labels' type. With "auto", as for a CSV file, the class names decide.
        original: The label of each class name. It takes precedence if it has all classes.

    Example:
        >>> LabelSpec().decode(["0", "1"]), LabelSpec().decode(["007", "1"])
        (array([0, 1]), array(['007', '1'], dtype=object))
    """

    column: str = "label"
    type: LabelType = "auto"
    original: Mapping[str, bool | int | float | str] = field(default_factory=dict)

    def decode(self, class_names: Sequence[str]) -> AnyArray:
        """Convert class names to labels, shape (num_classes,). Names that do not fit stay text."""
        if labels := list(self.complete(class_names).values()):
            return np.array(labels, _DTYPES.get(label_type(labels), object))
        for kind in _DTYPES if self.type == "auto" else _DTYPES.keys() & {self.type}:
            values = [_parse(name, kind) for name in class_names]
            if None not in values and len(set(values)) == len(values):
                return np.array(values, _DTYPES[kind])
        return np.array(class_names, object)

    def complete(self, class_names: Sequence[str]) -> dict[str, Any]:
        """Return each class's ``original`` label, or nothing if some class has none.

        Among numbered classes, one that an update has added as a free number is that number.
        """
        taken = list(self.original.values())
        has_numbers = label_type(taken) == "int"
        labels: dict[str, Any] = {}
        for name in class_names:
            number = _parse(name, "int") if has_numbers else None
            is_free = name not in self.original and number not in taken
            labels[name] = number if is_free else self.original.get(name)
        return {} if None in labels.values() else labels

    def save(self, folder: Path) -> None:
        """Write the specification to a student's directory."""
        write_json(folder / LABELS_FILE, {k: v for k, v in asdict(self).items() if v != {}})

    @classmethod
    def load(cls, folder: Path) -> LabelSpec:
        """Read the specification of a saved student, or return the default if it has none."""
        return read_record(folder / LABELS_FILE, cls._parse) or cls()

    @classmethod
    def _parse(cls, content: dict[str, Any]) -> LabelSpec:
        check_literal("type", content["type"], LabelType)
        return cls(content["column"], content["type"], dict(content.get("original", {})))


def label_type(labels: Iterable[Any]) -> LabelType:
    """Return the type that all labels share, ignoring None, or "auto" if there is none.

    Example:
        >>> label_type([0, 1]), label_type(["0", "1"]), label_type([0, 0.5]), label_type([0, "a"])
        ('int', 'str', 'float', 'auto')
    """
    kinds = {np.dtype(kind).kind for kind in set(map(type, labels)) - {type(None)}}
    types: dict[str, LabelType] = {"b": "bool", "iu": "int", "iuf": "float", "U": "str"}
    return next((name for codes, name in types.items() if kinds and kinds <= set(codes)), "auto")


def pos_label_index(pos_label: Any, class_names: Sequence[str], key: str = "pos_label") -> int:
    """Return the index of the positive class, given its name or its label in the original type.

    ``key`` names the argument in errors.

    Raises:
        ValueError: If there are not exactly two classes, or ``pos_label`` is neither of them.

    Example:
        >>> pos_label_index("ill", ["ill", "well"]), pos_label_index(True, ["FALSE", "TRUE"])
        (0, 1)
    """
    if len(class_names) != 2:
        message = f"$key is $value, but it needs two classes and there are {len(class_names)}."
        raise ArgumentError(message, key=key, value=pos_label, hint="Omit it.")
    labels = LabelSpec().decode(class_names).tolist()
    for index, name in enumerate(class_names):
        if np.ndim(pos_label) == 0 and pos_label in (name, labels[index]):
            return index
    raise ArgumentError(
        f"$key must be {class_names[0]!r} or {class_names[1]!r}, but it is $value.",
        key=key,
        value=pos_label,
        suggestion=closest(str(pos_label), class_names),
    )


def _parse(name: str, kind: str) -> bool | int | float | None:
    """Return the value that a class name spells, or None, also for a code such as "007"."""
    if kind == "bool":
        return {"true": True, "false": False}.get(name.lower())
    try:
        value = int(name) if kind == "int" else float(name)
    except ValueError:
        return None
    limit = 2**63 if kind == "int" else math.inf
    is_canonical = name in (str(value), str(value).removesuffix(".0"))
    return value if is_canonical and abs(value) < limit else None

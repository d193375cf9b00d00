"""The matrix from a pretrained classifier's outputs to the student's classes.

``fedkd.distill`` and the clients of a run both use :func:`match_classes`, so a teacher's outputs
mean the same at every entry point.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.data.class_overlap import as_inline_table, find_lookalikes
from fedkd.data.class_table import NO_CLASSES, ClassTable
from fedkd.errors import ArgumentError, ModelError, StructuredError, closest

Names = tuple[str, ...]


def as_names(classes: Iterable[Any], key: str) -> Names:
    """Convert distinct class labels to strings, treating 1.0 as 1."""
    labels = classes.tolist() if hasattr(classes, "tolist") else classes
    names = tuple(str(c).removesuffix(".0") if isinstance(c, float) else str(c) for c in labels)
    if isinstance(classes, str | set | Mapping) or not names or len(set(names)) < len(names):
        raise ArgumentError("$key must list distinct classes, got $value.", key=key, value=classes)
    return names


def match_classes(
    names: Sequence[str],
    class_names: Sequence[str],
    label_map: Mapping[str, str],
    *,
    table: ClassTable = NO_CLASSES,
    drop: bool = False,
    key: str = "teacher.label_map",
    error: type[StructuredError] = ModelError,
) -> Float64Array:
    """Return the matrix that turns a teacher's probabilities into those of the student's classes.

    Args:
        names: The teacher's classes, in the order of its outputs.
        class_names: The student's classes.
        label_map: The student's name for each of the teacher's classes that it calls differently.
            Classes that get the same name are merged.
        table: Their declared numbers and other names, by which the rest are looked up.
        drop: Whether to discard the classes that the student lacks, instead of refusing them.
        key: Name of ``label_map`` in errors.
        error: The type of these errors.

    Returns:
        Zeros and ones, shape (num_outputs, num_classes).

    Example:
        >>> np.array([0.9, 0.1]) @ match_classes(["POS", "bad"], ["bad", "good"], {"POS": "good"})
        array([0.1, 0.9])
    """
    for name in label_map:
        if name not in names:
            message = f"$key contains $value, but the teacher's classes are {', '.join(names)}."
            raise error(message, key=key, value=name, suggestion=closest(name, names))
    table = table.with_classes(class_names)
    found = table.look_up([name for name in names if name not in label_map])
    targets = table.look_up(set(label_map.values()))
    mapped = [targets[label_map[name]] if name in label_map else found[name] for name in names]
    matches = np.equal.outer(np.array(mapped, object), np.array(class_names, object))
    unknown = [name for name, row in zip(names, matches, strict=True) if not row.any()]
    if unknown and not (drop and matches.any()):
        unmatched = [name for name in class_names if name not in mapped]
        pairs = [p if p[0] in unknown else p[::-1] for p in find_lookalikes([unknown, unmatched])]
        example = f", such as {as_inline_table(pairs)}" if pairs else ""
        raise error(
            f"The teacher's classes $value are not among the student's ({', '.join(class_names)}). "
            f"Set $key to a mapping from these names to the student's{example}.",
            key=key,
            value=unknown,
            code="unmapped_classes",
            hint="Look up what each one meant in the teacher's training.",
        )
    return np.asarray(matches, np.float64)

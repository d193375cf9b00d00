"""The matrix from a pretrained classifier's outputs to the student's classes.

``fedkd.distill`` and the clients of a run both use :func:`match_classes`, so a teacher's outputs
mean the same at every entry point.
"""

import string
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.data.class_overlap import as_inline_table, find_lookalikes
from fedkd.data.class_table import NO_CLASSES, ClassTable, are_placeholders
from fedkd.errors import ArgumentError, ModelError, StructuredError, closest
from fedkd.models.teachers.label_maps import LabelMap, mapped_names

Names = tuple[str, ...]
# Around a label in a language model's answer, including the marks of a space in a token.
_PADDING = f"{string.whitespace}.,:;!\"'`*Ġ▁"
_YES_NO = ({"no", "yes"}, {"false", "true"})  # The second of each sorts last.
# An unknown name that is the top answer this often is a class, and not a slip of a language model.
MIN_TOP_ANSWERS = 3
MIN_TOP_FRACTION = 0.01


class SeenNames(tuple[str, ...]):
    """The names that occur in answers which each have only some, such as labels or top tokens.

    The teacher may have further classes, and their order means nothing.
    """

    __slots__ = ()


def as_names(classes: Iterable[Any], key: str) -> Names:
    """Convert distinct class labels to strings, treating 1.0 as 1."""
    labels = classes.tolist() if hasattr(classes, "tolist") else classes
    names = tuple(str(c).removesuffix(".0") if isinstance(c, float) else str(c) for c in labels)
    if isinstance(classes, str | set | Mapping) or not names or len(set(names)) < len(names):
        raise ArgumentError("$key must list distinct classes, got $value.", key=key, value=classes)
    return names


def name_outputs(
    names: Sequence[str] | None,
    num_outputs: int,
    given: Sequence[str] | None,
    class_names: Sequence[str],
) -> Names:
    """Return the name of each output.

    Args:
        names: The teacher's own, if it has any.
        num_outputs: Their number.
        given: The user's names of the outputs in order, which replace those.
        class_names: The student's classes. They name the outputs only if their order is evident.

    Raises:
        ModelError: If there are no names, or the given ones cannot be those of the outputs.
    """
    if isinstance(names, SeenNames):
        numbers = {str(index): name for index, name in enumerate(given or ())}
        are_indices = set(names) <= numbers.keys() and not set(names) <= set(given or ())
        return SeenNames(numbers[name] for name in names) if are_indices else names
    if given and names and sorted(given) == sorted(names) and tuple(given) != tuple(names):
        raise ModelError(
            f"$key is $value, but the model's own order is {list(names)}.",
            key="teacher.class_names",
            value=list(given),
            code="contradicting_classes",
            hint="Remove it. If the model's names are wrong, correct them in `label_map`.",
        )
    if names and len(names) == 1 and (not given or names[0] in given):  # one probability
        return tuple(names)
    found = given or names or _evident_order(class_names)
    if found is None or len(found) != num_outputs:
        raise ModelError(
            f"$key must name the teacher's {num_outputs} outputs in order, but it is $value.",
            key="teacher.class_names",
            value=list(given) if given else None,
            hint="Look up the order in the model; it may differ from the scenario's. A single "
            "probability is that of the second class.",
        )
    return tuple(found)


def _evident_order(class_names: Sequence[str]) -> Names | None:
    """Return the classes in the order of any model's outputs, if they are indices or yes and no."""
    indices = tuple(map(str, range(len(class_names))))
    if set(class_names) == set(indices):
        return indices
    is_yes_no = {name.lower() for name in class_names} in _YES_NO
    return tuple(sorted(class_names, key=str.lower)) if is_yes_no else None


def output_numbers(names: Sequence[str] | None, num_outputs: int) -> list[int] | None:
    """Return the number of each output of a teacher that only numbers its classes, from 0."""
    if names is None:
        return list(range(num_outputs))
    digits = [n.removeprefix("LABEL_") for n in names] if are_placeholders(names) else names
    if not all(name.isdecimal() for name in digits):
        return None
    numbers = list(map(int, digits))
    return numbers if sorted(numbers) == list(range(num_outputs)) else None


def merge_spellings(names: Sequence[str], known: Iterable[str] = ()) -> dict[str, str]:
    """Return one spelling for the names that differ only in padding and letter case.

    It is one of the ``known`` names, or else the first without padding. Known names stay apart.

    Example:
        >>> merge_spellings([" Yes", "yes", "No."], known=["no"])
        {' Yes': 'yes', 'yes': 'yes', 'No.': 'no'}
    """
    known = list(known)
    candidates = defaultdict(list)
    for name in (*known, *(name for name in names if name == name.strip(_PADDING))):
        candidates[name.strip(_PADDING).casefold()].append(name)
    merged = {}
    for name in names:
        bare = name.strip(_PADDING)
        alike = candidates[bare.casefold()]
        alike += [] if alike else [name.strip() or name]
        merged[name] = name if name in known else bare if bare in known else alike[0]
    return merged


def match_outputs(
    names: Sequence[str],
    probs: Float64Array,
    class_names: Sequence[str],
    label_map: LabelMap,
    **options: Any,
) -> tuple[Float64Array, Float64Array]:
    """Turn a teacher's probabilities into those of the student's classes.

    An answer with one class and its probability leaves the rest to all other classes. A rare
    unknown name among :class:`SeenNames`, such as a refusal, has no probability of any class.

    Args:
        names: The teacher's classes.
        probs: Their probabilities, shape (num_samples, num_outputs).
        class_names: The student's classes.
        label_map: As in :func:`match_classes`.
        options: Its further arguments.

    Returns:
        Probabilities of shape (num_samples, num_classes), whose rows may sum to less than 1, and
        the result of :func:`match_classes`.
    """
    is_answered = probs.sum(axis=1) > 0
    if isinstance(names, SeenNames):
        if not is_answered.any():
            return np.zeros((len(probs), len(class_names))), np.zeros(
                (len(names), len(class_names))
            )
        counts = np.bincount(probs[is_answered].argmax(axis=1), minlength=len(names))
        is_stray = counts < max(MIN_TOP_ANSWERS, MIN_TOP_FRACTION * len(probs))
        options["strays"] = {name for name, rare in zip(names, is_stray, strict=True) if rare}
    matrix = match_classes(names, class_names, label_map, **options)
    mass = probs @ matrix
    is_named = mass > 0
    is_single = ((probs > 0).sum(axis=1) == 1) & is_named.any(axis=1)
    is_single &= len(names) == 1 or isinstance(names, SeenNames)
    others = ~is_named[is_single]
    rest = 1 - mass[is_single].sum(axis=1, keepdims=True)
    mass[is_single] += others * rest.clip(min=0) / others.sum(axis=1, keepdims=True).clip(min=1)
    return mass, matrix


def match_classes(
    names: Sequence[str],
    class_names: Sequence[str],
    label_map: LabelMap,
    *,
    table: ClassTable = NO_CLASSES,
    drop: bool = False,
    strays: Collection[str] = (),
    key: str = "teacher.label_map",
    error: type[StructuredError] = ModelError,
) -> Float64Array:
    """Return the matrix that turns a teacher's probabilities into those of the student's classes.

    Args:
        names: The teacher's classes, in the order of its outputs.
        class_names: The student's classes.
        label_map: The student's name for each of the teacher's classes that it calls differently.
            Classes that get the same name are merged, and one with several names is divided evenly.
        table: Their declared numbers and other names, by which the rest are looked up.
        drop: Whether to discard the classes that the student lacks, instead of refusing them.
        strays: Names that are discarded in any case if the student lacks them.
        key: Name of ``label_map`` in errors.
        error: The type of these errors.

    Returns:
        Fractions, shape (num_outputs, num_classes).

    Example:
        >>> np.array([0.9, 0.1]) @ match_classes(["POS", "bad"], ["bad", "good"], {"POS": "good"})
        array([0.1, 0.9])
    """
    is_complete = not isinstance(names, SeenNames)
    spellings = merge_spellings(names, [*label_map, *class_names, *table.names, *table.renamed])
    given = list(names)
    names = [spellings[name] for name in given]
    for name in label_map if is_complete else ():
        if name not in names:
            message = f"$key contains $value, but the teacher's classes are {', '.join(names)}."
            raise error(message, key=key, value=name, suggestion=closest(name, names))
    table = table.with_classes(class_names)
    found = table.look_up([name for name in names if name not in label_map])
    targets = table.look_up({n for name in label_map for n in mapped_names(name, label_map)})
    positions = {name: index for index, name in enumerate(class_names)}
    matches = np.zeros((len(names), len(class_names)))
    mapped = set()
    for row, name in zip(matches, names, strict=True):
        own = [(targets if name in label_map else found)[n] for n in mapped_names(name, label_map)]
        row[[positions[n] for n in own if n in positions]] = 1 / len(own)
        mapped.update(own)
    unknown = [name for name, row in zip(given, matches, strict=True) if not row.any()]
    unknown = [name for name in unknown if name not in strays] if matches.any() else unknown
    if unknown and not (drop and matches.any()):
        for name in label_map.keys() & set(unknown):
            message = f"$key maps {name!r} to $value, but the classes are {', '.join(class_names)}."
            target = mapped_names(name, label_map)[0]
            raise error(message, key=key, value=target, suggestion=closest(target, class_names))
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
    return matches

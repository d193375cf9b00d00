"""The reading of a label column as classes, a scale or a quantity, for ``fit`` and ``init``."""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.columns.cells import Categorical
from fedkd.columns.names import matches
from fedkd.columns.people import select_people
from fedkd.columns.typical_names import NAMES, SCALES, TABLE_NAMES
from fedkd.data.bins import Bins, quantile_bins
from fedkd.data.class_names import read_rename
from fedkd.data.readers.cleaning import all_numeric, sort_class_names, to_class_name
from fedkd.data.roles import groups, questions
from fedkd.data.roles.choices import Prompts, describe_guess
from fedkd.data.roles.data_profile import (
    MAX_CLASSES,
    MAX_GUESSED_CLASSES,
    MAX_LEVELS,
    MAX_NAMED_CLASSES,
    ColumnRoles,
    DataProfile,
    Tables,
)
from fedkd.data.roles.options import option
from fedkd.data.roles.questions import Question
from fedkd.data.samples import format_truncated
from fedkd.data.unlabeled import HIGH_CODES, MAX_SCALE, find_unlabeled
from fedkd.errors import DataError, Notice

_MIN_BINS = 3
_MAX_BINS = 20
_MAX_SINGLE_FRACTION = 0.05  # of the rows. More values that occur once are a quantity's tail.
_RATING = re.compile(r"(\D*?)(?:(?<!\w)([-+]))?(\d+(?:[.,]\d{1,2}(?!\d))?)(.*)", re.DOTALL)
_STARS = re.compile(r"([★⭐🌟*]*)(½?)[☆✩]*")


@dataclass(frozen=True)
class LabelColumn:
    """What a label column holds.

    Attributes:
        profile: The summary of the data, whose ``class_counts`` lack the ``unlabeled`` markers.
        classes: The class names after ``labels.rename``, sorted.
        positions: Each class's position on a scale. It is empty for classes without an order and
            for a quantity, which has the profile's bins. None means numbers that may be either.
        unlabeled: The number of rows with each marker for a missing label.
        guesses: Warnings about what the values did not settle.
    """

    profile: DataProfile
    classes: tuple[str, ...]
    positions: Mapping[str, Decimal] | None
    unlabeled: Mapping[str, int] = field(default_factory=dict)
    guesses: Sequence[Notice] = ()


def read_label_column(
    tables: Tables,
    roles: ColumnRoles,
    summarize: Callable[[Bins | None], DataProfile],
    *,
    bins: int | Bins | None,
    settings: Mapping[str, Any],
    prompts: Prompts | None = None,
) -> LabelColumn:
    """Remove the markers for "unlabeled", and decide between classes, a scale and a quantity.

    Args:
        tables: The columns of each file.
        roles: The columns' roles.
        summarize: Reads the data with the given bins, or else with their declared class names.
        bins: The bins, their number, 0 for classes, or None to infer them.
        settings: The user's unvalidated ``labels`` table, which may rename and list classes.
        prompts: Whom to ask, if anyone.

    Raises:
        DataError: If the label cannot be read in the requested way.
    """
    edges, guesses = _choose_bins(tables, roles, bins, prompts)
    profile = summarize(edges)
    if edges:
        return LabelColumn(profile, (), {}, guesses=guesses)
    rename = read_rename(settings)
    names = {name: rename.get(name, name) for name in profile.class_counts}
    lists = (settings.get(key) for key in ("keep", "values", "coordinates"))
    listed = {str(name) for own in lists if isinstance(own, list | tuple | dict) for name in own}
    markers = find_unlabeled(
        set(names.values()),
        declared=profile.classes.names.union(map(to_class_name, listed)),
        is_table=profile.inputs.name == "table",
    )
    counts = {name: n for name, n in profile.class_counts.items() if names[name] not in markers}
    unlabeled = {name: n for name, n in profile.class_counts.items() if name not in counts}
    classes = sort_class_names(names[name] for name in counts)
    positions = find_scale(profile.label, classes)
    return LabelColumn(
        replace(profile, class_counts=counts), classes, positions, unlabeled, guesses
    )


def find_scale(column: str, names: Sequence[str]) -> dict[str, Decimal] | None:
    """Return the position of each class: empty if they are unordered, and None if it is unclear.

    Ratings and common scales of words are ordinal. For integers, the ``column`` name decides.

    Example:
        >>> find_scale("label", ["4.5/5", "1.0/5", "2/5"])
        {'4.5/5': Decimal('4.5'), '1.0/5': Decimal('1'), '2/5': Decimal('2')}
    """
    if len(names) < 3:
        return {}
    if not all_numeric(names):
        return _count_stars(names) or _read_ratings(column, names) or _rank_words(names)
    values = {name: Decimal(name) for name in names}
    if matches(column, NAMES["ordinal"]) or min(values.values()) == -max(values.values()):
        return values
    if matches(column, NAMES["nominal"]):
        return {}
    if {abs(value) % 1 for value in values.values()} == {0, Decimal("0.5")}:  # half stars
        return values
    are_indices = set(values.values()) == set(range(len(names))) or len(names) > MAX_LEVELS
    return {} if are_indices else None


def _count_stars(names: Sequence[str]) -> dict[str, Decimal]:
    """Return the number of filled stars in names such as "★★★½☆", if all are like that."""
    positions = {}
    for name in names:
        match = _STARS.fullmatch(re.sub(r"[\s\ufe0f]", "", name))
        if not match:
            return {}
        positions[name] = len(match[1]) + Decimal("0.5" if match[2] else 0)
    return positions


def _read_ratings(column: str, names: Sequence[str]) -> dict[str, Decimal]:
    """Return the first number in each name, if the words around it make it a rating or an amount.

    Those of "4/5", "2 nights", "Level 3" and "1 - very poor" do. "topic_1" only numbers a class.
    """
    found = [match for name in names if (match := _RATING.fullmatch(name.lower()))]
    if len(found) < len(names):
        return {}
    prefixes, signs, digits, suffixes = zip(*(m.groups("") for m in found), strict=True)
    numbers = [to_class_name(number.replace(",", ".")) for number in digits]
    positions = {n: Decimal(s + x) for n, s, x in zip(names, signs, numbers, strict=True)}
    if len(set(prefixes)) > 1 or len(set(positions.values())) < 3:
        return {}
    prefix = prefixes[0]
    words = [suffix.strip(" _-–:=.()") for suffix in suffixes]
    if matches(column, NAMES["ordinal"]) or matches(prefix, NAMES["ordinal"], SCALES["prefix"]):
        return positions
    if all(matches(word, SCALES["suffix"]) for word in words):
        return positions
    units = {word.removesuffix("s") for word in words}
    is_amount = len(units) == 1 and units != {""} and matches(prefix, "")
    return positions if is_amount or _rank_words(list(filter(None, words))) else {}


def _rank_words(names: Sequence[str]) -> dict[str, Decimal]:
    """Return the rank of each name, if all are levels of one common scale."""
    for levels in SCALES["levels"]:
        ranked = {
            (index, strength if 2 * index >= len(levels) else -strength): name
            for index, level in enumerate(levels)
            for modifier, strength in (SCALES["modifiers"] | {"": 0}).items()
            for name in names
            if matches(name, f"{modifier} ?({level})")
        }
        if len(ranked) == len(names):
            return {ranked[rank]: Decimal(index) for index, rank in enumerate(sorted(ranked))}
    return {}


def _choose_bins(
    tables: Tables, roles: ColumnRoles, num_bins: int | Bins | None, prompts: Prompts | None
) -> tuple[Bins | None, list[Notice]]:
    """Return the bins of a continuous label, or None if it has classes, and any warning."""
    if isinstance(num_bins, Bins):
        return num_bins, []
    is_categorical = any(isinstance(t.get(str(roles.label)), Categorical) for t in tables.values())
    if num_bins == 0 or roles.label is None or (num_bins is None and is_categorical):
        return None, []
    cells = questions.pool_labels(tables.values(), roles.label)
    target = questions.read_target(cells, questions.target_schema(tables.values(), roles))
    if target is None and num_bins is None:
        return None, []
    if target is None or num_bins == 1:
        message = f"$key is $value, but it needs two or more bins and numbers in {roles.label!r}."
        hint = f"Pass {option('--bins', '0')} for classes."
        raise DataError(message, key="--bins", value=num_bins, hint=hint)
    # A quantity may end at -1, but it does not pile up there.
    num_marked = np.count_nonzero(target == -1)
    if np.count_nonzero(target < 0) == num_marked > np.count_nonzero(target == 0):
        target[target == -1] = np.nan
    is_high = np.isin(target, HIGH_CODES)
    if not (target[~is_high] > MAX_SCALE).any() and np.isfinite(target[~is_high]).any():
        target[is_high] = np.nan
    has_number = ~np.isnan(target)
    target = target[has_number]
    if num_bins is None:
        num_bins = _default_num_bins(len(target))
        is_table = bool(roles.features) and roles.input_type == "table"
        is_binned = is_quantity(roles.label, target, is_table=is_table)
        if is_binned is None:
            text = f"Are the {len(set(target))} values of {roles.label!r} amounts, not class codes?"
            if prompts is None:
                return None, [describe_guess(Question(text, "--bins", (str(num_bins), "0"), "0"))]
            is_binned = prompts.confirm(text)
        if not is_binned:
            return None, []
    labeled = [table for table in tables.values() if roles.label in table]
    people = select_people(groups.find_row_people(labeled, roles), has_number)
    return quantile_bins(target, num_bins, people), []


def _default_num_bins(num_samples: int) -> int:
    """Suggest a number of bins, growing with the cube root of the data as in a histogram."""
    return min(max(round(math.cbrt(num_samples) * 2 / 3), _MIN_BINS), _MAX_BINS)


def is_quantity(label: str, target: Float64Array, *, is_table: bool) -> bool | None:
    """Guess whether numeric labels are a quantity rather than class codes. None means unclear.

    A quantity has a tail of values that occur once or, with many rows, fills its range. The codes
    of a catalog all repeat, and leave gaps.

    Args:
        label: Name of the label column.
        target: Its numbers, shape (num_samples,).
        is_table: Whether the inputs are table rows. Texts and images often have many classes.

    Example:
        >>> codes = np.repeat(np.arange(1000.0, 1770, 10), 3)
        >>> [is_quantity(name, codes, is_table=False) for name in ("label", "queue", "price")]
        [False, None, True]
    """
    values, counts = np.unique(target, return_counts=True)
    if values[0] == -1 and values[1:2] >= 0:  # the marker of unlabeled rows
        values, counts = values[1:], counts[1:]
    if len(values) <= MAX_LEVELS:
        return False
    if (values % 1).any():
        return True
    are_indices = values[0] in (0, 1) and values[-1] - values[0] == len(values) - 1
    may_be_classes = len(values) <= min(MAX_NAMED_CLASSES, counts.sum() / 2)
    has_gaps = 2 * len(values) <= values[-1] - values[0]
    has_tail = (counts == 1).sum() > _MAX_SINGLE_FRACTION * counts.sum()
    are_codes = may_be_classes and values[0] >= 0 and has_gaps and not has_tail
    # The sites may lack some of a corpus's classes, or have a single text of them.
    are_corpus_classes = (
        may_be_classes and values[0] >= 0 and not (is_table or (has_gaps and has_tail))
    )
    if (
        matches(label, NAMES["nominal"])
        or (are_indices and matches(label, *NAMES["label"][: 1 if is_table else 2]))
        or ((are_codes or are_corpus_classes) and matches(label, NAMES["label"][0]))
    ):
        return False
    if ((are_indices and may_be_classes) or are_codes) and matches(label, *TABLE_NAMES["label"]):
        return None
    if are_codes and not (is_table or matches(label, NAMES["ordinal"], NAMES["quantity"])):
        return None
    is_many = len(values) > (MAX_CLASSES if are_indices else MAX_GUESSED_CLASSES)
    return True if is_many else None


def describe_classes(classes: Sequence[str], positions: Mapping[str, Any] | None) -> str:
    """Say how many ``classes`` there are and, given their ``positions``, in which order.

    Example:
        >>> describe_classes(["high", "low", "mid"], {"low": 0, "mid": 1, "high": 2})
        'a scale of 3 classes (low < mid < high)'
    """
    if not positions:
        return f"{len(classes):,} classes ({format_truncated(classes)})"
    ranked = sorted(classes, key=lambda name: positions.get(name, math.inf))
    shown = ranked if len(ranked) <= MAX_LEVELS else [*ranked[:2], "…", ranked[-1]]
    return f"a scale of {len(ranked):,} classes ({' < '.join(shown)})"

"""Data quality checks. They only warn, since each finding may be intentional."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from decimal import Decimal, InvalidOperation
from itertools import chain

import numpy as np

from fedkd.columns.cells import factorize
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.readers.cleaning import to_class_name
from fedkd.data.readers.sources import Source
from fedkd.data.readers.tables import Table
from fedkd.data.samples import Samples, format_truncated
from fedkd.data.schema.draft import infer_type
from fedkd.data.types.table import TableRows
from fedkd.data.unlabeled import is_unknown_outcome
from fedkd.errors import Notice
from fedkd.text import MISSING_SPELLINGS, NA_MARKERS, normalize_text

_RARE_CLASS_SIZE = 3
_MAX_WARNINGS = 5
_MAX_CONFLICT_RATE = 0.01
_MAX_DUPLICATE_RATE = 0.2  # high because short dialogue utterances naturally repeat
_IMBALANCE_THRESHOLD = 0.9


def find_similar_names(kind: str, names: Sequence[str], hint: str) -> list[str]:
    """Warn about names that differ only in case, whitespace, invisible characters or zeros."""
    groups: dict[str | Decimal, list[str]] = {}
    for name in names:
        groups.setdefault(canonical_name(name), []).append(name)
    return [
        Notice(
            f"The {kind} {', '.join(map(ascii, group))} look alike but are distinct. {hint}",
            code="similar_names",
        )
        for group in groups.values()
        if len(group) > 1
    ]


def canonical_name(name: str) -> str | Decimal:
    """Normalize a name for comparison, so that "07" and "7.0" are equal."""
    normalized = "".join(filter(str.isprintable, normalize_text(name)))
    try:
        number = Decimal(normalized)
    except InvalidOperation:
        return normalized
    return number if number.is_finite() else normalized


def find_missing_value_markers(
    sources: Sequence[Source], label: str, classes: Collection[str] | None = None
) -> list[str]:
    """Apply :func:`find_table_markers` to each split, given the label column and the classes."""
    return [
        notice
        for source in sources
        for table in source.tables.values()
        for notice in find_table_markers(
            table, label, has_declared_classes=source.class_names is not None, classes=classes
        )
    ]


def find_table_markers(
    table: Table, label: str, *, has_declared_classes: bool, classes: Collection[str] | None = None
) -> Iterator[Notice]:
    """Warn about labels, domains and texts that would be missing values in an input column.

    Args:
        table: One split of a file.
        label: Name of its label column.
        has_declared_classes: Whether the classes are declared, so that even "NA" may be one.
        classes: The classes that are used, if the rows of some others are dropped.
    """
    labels = () if has_declared_classes else table.label or ()
    names = set(labels) if classes is None else set(labels).intersection(classes)
    is_table = isinstance(table.inputs, TableRows)
    # Texts often have a class such as "unknown", so there the word is only suspect among numbers.
    words = {name for name in names if is_table and is_unknown_outcome(name)}
    words |= set(infer_type(label, list(names)).special_values if names else ())
    words |= names.intersection(MISSING_SPELLINGS)
    drop = "clear them and set `data.on_bad_rows = 'drop'`"
    for subject, cells, markers, remedy in (
        ("The text", table.inputs.as_text(), NA_MARKERS, drop),  # "?" can be a whole message.
        (f"In {label!r}, the label", labels, words, drop),
        ("The domain", table.domain, MISSING_SPELLINGS, "replace them with a name such as 'other'"),
    ):
        for marker, count in Counter(filter((set(markers) - {""}).__contains__, cells)).items():
            message = (
                f"{subject} {marker!r} in {count} row(s) of {table.origin} is treated as regular "
                f"data. If these are missing values, {remedy}. If not, there is nothing to fix."
            )
            yield Notice(message, code="missing_value_marker", count=count)


def find_rare_labels(sources: Sequence[Source], names: Sequence[str]) -> list[str]:
    """Warn about classes with no training samples, or with very few compared to other classes."""
    counts = Counter(chain.from_iterable(source.tables["train"].label or () for source in sources))
    absent = [name for name in names if not counts[name]]
    hint = "Use `labels.keep` to exclude classes."
    warnings: list[str] = [
        Notice(
            f"The class {name!r} has no training samples at the sites. {hint}",
            code="empty_class",
            shareable=True,
            name=name,
        )
        for name in absent[:_MAX_WARNINGS]
    ]
    rare = [name for name in names if 1 <= counts[name] <= _RARE_CLASS_SIZE]
    if rare and sum(count > _RARE_CLASS_SIZE for count in counts.values()) >= 2:
        listed = format_truncated([f"{name!r} ({counts[name]})" for name in rare])
        message = f"Classes with very few training samples lower macro-F1: {listed}. {hint}"
        warnings.append(Notice(message, code="rare_classes", shareable=True, classes=rare))
    return warnings


def find_unknown_names(labels_config: LabelsConfig, names: Sequence[str]) -> list[str]:
    """Warn about unknown classes in ``labels.values`` and ``labels.coordinates``."""
    warnings: list[str] = []
    by_key = {"values": labels_config.values, "coordinates": labels_config.coordinates}
    for key, positions in by_key.items():
        if not isinstance(positions, Mapping):
            continue
        unknown = [name for name in positions if to_class_name(name) not in names]
        if unknown:
            message = f"`labels.{key}` has unknown classes: {format_truncated(unknown)}."
            warnings.append(Notice(message, code="unknown_classes"))
    return warnings


def find_unused_splits(
    sources: Sequence[Source], read: Sequence[str], data: DataConfig
) -> list[str]:
    """Warn about unused splits that could serve as the test set."""
    warnings: list[str] = []
    for source in sources:
        unread = [split for split in source.splits if split not in read]
        if unread and data.cv:
            message = (
                f"`data.cv` only divides the training split of {source.name}. Unused splits: "
                f"{format_truncated(unread)}."
            )
            warnings.append(Notice(message, code="unused_splits"))
        elif unread and "test" not in source.splits:
            message = (
                f"{source.name} has no 'test' split, so {data.test_size:.0%} of its training "
                f"samples are held out. Unused splits: {format_truncated(unread)}."
            )
            warnings.append(Notice(message, code="unused_splits"))
    return warnings


def find_duplicates(train: Samples, *, uses_dp: bool = False) -> list[Notice]:
    """Report conflicting labels, and many copies if they weaken a guarantee per record."""
    warnings: list[Notice] = []
    if isinstance(train.inputs, TableRows):
        if train.group:
            return []  # The groups tell whose rows are equal.
        num_distinct = np.count_nonzero(np.diff(np.sort(train.inputs.short_hashes))) + 1
        if num_distinct == len(train):
            return []
        distinct, codes = factorize(train.record_keys)
        count = len(distinct) - int(num_distinct)
        if count > _MAX_DUPLICATE_RATE * len(train):
            message = (
                f"{count} of {len(train)} training rows equal another row. With so few possible "
                "rows, they count as different people. If they are not, set `data.group_column`."
            )
            warnings.append(Notice(message, code="equal_rows", shareable=True, count=count))
    else:
        distinct, codes = factorize(train.inputs.content_keys())
    labels = np.empty(len(distinct), np.int64)
    labels[codes] = train.label  # any one of each sample's labels
    conflicting = np.unique(codes[labels[codes] != train.label])
    count = len(train) - len(labels)
    if uses_dp and not train.group and count > _MAX_DUPLICATE_RATE * len(train):
        message = (
            f"{count} of {len(train)} training samples are duplicates, and ε covers only one copy "
            "of each. Remove them, or name their person in `data.group_column`."
        )
        warnings.append(Notice(message, code="duplicate_samples", shareable=True, count=count))
    count = len(conflicting)
    if count > _MAX_CONFLICT_RATE * len(labels):
        message = f"Conflicting labels on {count} of {len(labels)} training samples limit accuracy."
        warnings.append(Notice(message, code="conflicting_labels", shareable=True, count=count))
    return warnings


def find_known_people(train: Samples, test: Samples) -> list[Notice]:
    """Say what the scores mean if some of the tested people are in the training data too."""
    tested = set(test.group)
    count = len(tested.intersection(train.group))
    message = (
        f"{count:,} of the {len(tested):,} people (groups) in the test set also have training "
        "samples. The scores hold for further samples of known people, such as later visits. For "
        "new people they can be much lower: to measure that, test on other people."
    )
    return [Notice(message, "groups_in_both_splits", shareable=True, count=count)] if count else []


def find_test_imbalance(train: Samples, test: Samples, names: Sequence[str]) -> list[str]:
    """Warn if classes are missing from the test set, or if one class dominates it."""
    trained, tested = (np.bincount(split.label, minlength=len(names)) for split in (train, test))
    untested = [
        names[label]
        for label in np.flatnonzero((trained > _RARE_CLASS_SIZE) & (tested == 0)).tolist()
    ]
    warnings: list[str] = []
    if untested:
        labels = format_truncated([repr(name) for name in untested])
        message = f"Classes without test samples cannot be evaluated: {labels}."
        warnings.append(Notice(message, code="untested_classes", shareable=True, classes=untested))
    fraction = tested.max() / len(test)
    if _IMBALANCE_THRESHOLD <= fraction < 1:
        message = (
            f"The test set is imbalanced: always predicting {names[int(tested.argmax())]!r} gives "
            f"{fraction:.0%} accuracy. Compare AUROC and Brier score, or macro-F1 under the "
            "balanced decision rule."
        )
        warnings.append(Notice(message, code="imbalanced_test_set", shareable=True))
    return warnings

"""The splits that the user gives, in a column or in files, whose test rows are not trained on."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import BoolArray, Int64Array
from fedkd.data.readers.sources import ResolvedSource, Source, read_source
from fedkd.data.readers.tables import SPLIT_ROLE, ColumnNames, Table
from fedkd.data.samples import Columns, Samples, concat_datasets, find_coincidences
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError, Notice

HELD_OUT_COLUMN = "held out"  # whether a given test sample was also in a training file
MAX_UNTESTED = 0.1  # of a training set, up to which it counts as the test set itself


def assign_rows(columns: Columns, origin: str) -> tuple[dict[str, Int64Array], list[Notice]]:
    """Return the indices of the rows in each split that a column names, and say what was found.

    Args:
        columns: The columns of rows that were read with ``ColumnNames.finds_splits``.
        origin: The name of their file in messages.

    Returns:
        Nothing if no column assigns a split. Otherwise, a row that none assigns is for training.

    Raises:
        DataError: If no row is left for training.
    """
    names = _split_columns(columns)
    if not names:
        return {}, []
    cells = zip(*(columns[SPLIT_ROLE + name] for name in names), strict=True)
    splits = np.array([next(filter(None, row), "") for row in cells])
    num_unassigned = np.count_nonzero(splits == "")
    splits = np.where(splits == "", "train", splits)
    rows = {str(split): np.flatnonzero(splits == split) for split in np.unique(splits)}
    counts = ", ".join(f"{len(own):,} {split}" for split, own in rows.items())
    text = f"The column {names[0]!r} of {origin} gives the splits: {counts}."
    if "train" not in rows:
        hint = "Mark some rows as 'train', or remove the column."
        raise DataError(f"{text} No row is left to train on.", code="no_training_rows", hint=hint)
    if num_unassigned:
        text += f" The {num_unassigned:,} rows with another value, or with none, count as train."
    return rows, [Notice(text, "unknown_split" if num_unassigned else "inferred_type")]


def _split_columns(columns: Columns) -> list[str]:
    return [role.removeprefix(SPLIT_ROLE) for role in columns if role.startswith(SPLIT_ROLE)]


def without_split_columns(columns: Columns) -> Columns:
    """Return the columns that remain of interest after :func:`assign_rows`."""
    return {role: cells for role, cells in columns.items() if not role.startswith(SPLIT_ROLE)}


def divide_table(table: Table) -> tuple[dict[str, Table], list[Notice]]:
    """Return a table's splits, which are "train" alone unless a column says otherwise."""
    rows, notices = assign_rows(table.annotations, table.origin)
    table = replace(table, annotations=without_split_columns(table.annotations))
    return {split: table.select(own) for split, own in rows.items()} or {"train": table}, notices


def describe_unused(origin: str, split: str, count: int) -> Notice:
    """Warn of rows that a column assigns to a split which the run does not read."""
    text = f"Left out the {count:,} rows of {origin} that are marked as {split!r}."
    return Notice(f"{text} To train on them, mark them as 'train'.", "unused_rows", count=count)


def read_splits(
    resolved: ResolvedSource, columns: ColumnNames, splits: Sequence[str], seed: int = 0
) -> Source:
    """Like ``read_source``, but a column may divide the training split. It is then no input.

    Args:
        resolved: The source.
        columns: The names of its columns.
        splits: The splits to read.
        seed: As in ``read_source``.
    """
    columns = replace(columns, finds_splits=True)
    source = read_source(resolved, columns, splits, seed)
    names = _split_columns(source.tables["train"].annotations)
    if names and columns.has_default_inputs:  # Only its cells could tell it from an input.
        columns = replace(columns, ignored=(*columns.ignored, *names))
        source = read_source(resolved, columns, splits, seed)
    origin = source.tables["train"].origin
    divided, notices = divide_table(source.tables["train"])
    tables = {
        split: replace(table, annotations=without_split_columns(table.annotations))
        for split, table in source.tables.items()
    }
    for split, table in divided.items():
        if split == "train" or (split in splits and split not in tables):
            tables[split] = table
        else:
            notices.append(describe_unused(origin, split, len(table.inputs)))
    available = tuple(dict.fromkeys([*source.splits, *tables]))
    return replace(source, tables=tables, splits=available, warnings=(*source.warnings, *notices))


def find_copies(samples: Samples, others: Samples) -> BoolArray:
    """Mark the samples whose record is also among ``others``, shape (num_samples,)."""
    if samples.group and others.group and isinstance(samples.inputs, TableRows):
        # A person's later visit is not a copy, and neither is another person's equal row.
        known = set(zip(others.group, others.record_keys, strict=True))
        records = zip(samples.group, samples.record_keys, strict=True)
        return np.fromiter(map(known.__contains__, records), bool, len(samples))
    is_shared = samples.overlaps(others.with_columns(group=()))
    if is_shared.any():
        is_shared &= ~find_coincidences([samples, others])[: len(samples)]
    return is_shared


def drop_tested(train: Samples, test: Samples) -> tuple[Samples, list[Notice]]:
    """Return the training samples that a given test set lacks, and any warning.

    Someone who tests on nearly the whole training set means to, so then all of its samples stay.
    """
    is_tested = find_copies(train, test)
    count = int(is_tested.sum())
    if not count:
        return train, []
    # A row that could equal another by chance is no copy, but does not make the sets differ.
    own = set(train.record_keys)
    if len(own - set(test.record_keys)) <= MAX_UNTESTED * len(own):
        return train, []
    return train.select(np.flatnonzero(~is_tested)), _describe_dropped(count)


def _describe_dropped(count: int) -> list[Notice]:
    text = f"Left out {count:,} training samples that are also in the test set."
    return [Notice(text, code="train_test_overlap", shareable=True, count=count)] if count else []


def separate_tests(sources: Sequence[dict[str, Samples]], *, uses_dp: bool) -> list[Notice]:
    """Remove what the sources' training splits share with any given test split, in place.

    The column ``HELD_OUT_COLUMN`` then marks those test samples. Under DP, no sample may decide
    whether another is trained on, so nothing is removed.
    """
    given = [splits for splits in sources if "test" in splits]
    if not given:
        return []
    test = concat_datasets([splits["test"] for splits in given])
    is_shared = np.zeros(len(test), bool)
    size = sum(len(splits["train"]) for splits in sources)
    keys = set(test.record_keys)
    for splits in () if uses_dp else sources:
        if not keys.isdisjoint(splits["train"].record_keys):  # This is quick for many sources.
            is_shared |= find_copies(test, splits["train"])
            splits["train"], _ = drop_tested(splits["train"], test)
    ends = np.cumsum([len(splits["test"]) for splits in given])
    for splits, own in zip(given, np.split(is_shared, ends[:-1]), strict=True):
        splits["test"] = splits["test"].with_columns(**{HELD_OUT_COLUMN: own})
    return _describe_dropped(size - sum(len(splits["train"]) for splits in sources))

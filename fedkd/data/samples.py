"""The in-memory dataset, and hash-based sampling that is independent of sample order."""

import hashlib
from collections import ChainMap, Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import chain
from operator import eq
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array, Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.cache.keys import Digestible
from fedkd.columns.cells import Coded, factorize
from fedkd.columns.people import can_coincide
from fedkd.data.types import concat_inputs, to_inputs
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import fingerprint, load_dataset, write_dataset
from fedkd.data.types.table import TableRows
from fedkd.text import sanitize

MAX_LISTED = 10
# Values by the name of their column, one for each sample: a tuple of strings, or an array.
Columns = Mapping[str, Any]
# These place a sample in a simulation's splits and scores. No file of a client has them.
_UNSTORED = frozenset({"domain", "record", "target"})


@dataclass(frozen=True)
class Samples(Digestible):
    """The samples of one split or one client: their inputs, and any named columns.

    All columns are selected, joined, written and read alike, so a new one needs no code here. The
    properties name those that fedkd uses, and say what holds without them.

    Attributes:
        inputs: The texts, table rows, images or other inputs.
        columns: The other values of the samples. A column that is None or () is left out.

    Example:
        >>> Samples.of(["a", "b"], [0, 1], weight=[0.5, 2.0]).select([1]).columns
        {'label': array([1]), 'weight': array([2.])}
    """

    inputs: Inputs
    columns: Columns = field(default_factory=dict)

    def __post_init__(self) -> None:
        columns = {
            name: _to_column(values)
            for name, values in self.columns.items()
            if isinstance(values, np.ndarray) or values
        }
        object.__setattr__(self, "inputs", to_inputs(self.inputs))
        object.__setattr__(self, "columns", columns)

    def __len__(self) -> int:
        return len(self.inputs)

    @classmethod
    def of(
        cls,
        inputs: Inputs,
        label: Int64Array | Sequence[int] | None = None,
        group: Sequence[str] = (),
        **columns: Any,
    ) -> Samples:
        """Create samples from their columns.

        Args:
            inputs: The unlabeled samples.
            label: Their class indices, shape (num_samples,), if known.
            group: The ID of each sample's person, if known.
            **columns: Any further columns.
        """
        labels = None if label is None else np.asarray(label, np.int64)
        return cls(inputs, {"label": labels, "group": group, **columns})

    @classmethod
    def read(cls, path: Path, *, missing_ok: bool = False) -> Samples:
        """Load what :meth:`write` saved. With ``missing_ok``, a missing file has no samples."""
        return cls.of(**load_dataset(path, missing_ok=missing_ok))

    @cached_property
    def label(self) -> Int64Array:
        """Class indices, or -1 for unlabeled samples, shape (num_samples,)."""
        label = self.columns.get("label")
        return np.asarray(np.full(len(self), -1) if label is None else label, np.int64)

    @cached_property
    def domain(self) -> tuple[str, ...]:
        """The domain of each sample, or "" if the source has no domains."""
        return tuple(self.columns.get("domain") or ("",) * len(self))

    @property
    def group(self) -> tuple[str, ...]:
        """The ID of each sample's person, or () without a group column."""
        return tuple(self.columns.get("group", ()))

    @property
    def record(self) -> tuple[str, ...]:
        """Each sample's :func:`record_keys` within its file, or () if they were not fixed."""
        return tuple(self.columns.get("record", ()))

    @property
    def target(self) -> Float64Array | None:
        """The unbinned values of a continuous target, shape (num_samples,)."""
        return self.columns.get("target")

    @property
    def text(self) -> tuple[str, ...]:
        """The samples as text, or () if they are not language."""
        return tuple(self.inputs.as_text())

    @property
    def record_keys(self) -> tuple[str, ...]:
        """A key per sample that is equal only for copies of one record."""
        return self.record or record_keys(self.inputs)

    def with_record_keys(self) -> Samples:
        """Fix the record keys of a whole file, so that they remain comparable between subsets."""
        order = np.lexsort((Coded.of_strings(self.domain).codes, self.label))
        return self.with_columns(record=record_keys(self.inputs, order))

    def for_scoring(self) -> Samples:
        """Return these samples as a test set, whose inputs are those that ``predict`` would see."""
        return replace(self, inputs=self.inputs.for_scoring())

    def overlaps(self, other: Samples) -> BoolArray:
        """Mark the samples that share a record or a person with ``other``, shape (num_samples,).

        If both have groups, equal table rows of different people do not count.
        """
        shared = np.zeros(len(self), bool)
        have_groups = bool(self.group and other.group)
        if have_groups:
            shared |= _isin(self.group, other.group)
        if not (have_groups and isinstance(self.inputs, TableRows)):
            shared |= _isin(self.record_keys, other.record_keys)
        return shared

    def without(self, other: Samples) -> Samples:
        """Drop the samples that share a record or a person with ``other``."""
        shared = self.overlaps(other)
        return self.select(np.flatnonzero(~shared)) if shared.any() else self

    def write(self, path: Path, keys: Sequence[str] | None = None) -> None:
        """Save the inputs and columns for :meth:`read`, without domains, records and targets.

        Args:
            path: The file of rows.
            keys: One string per sample to store instead of its content key.
        """
        columns = {
            name: values.tolist() if isinstance(values, np.ndarray) else values
            for name, values in {"label": self.label, **self.columns}.items()
            if name not in _UNSTORED
        }
        write_dataset(path, self.inputs, keys, **columns)

    def select(self, indices: Int64Array | Sequence[int]) -> Samples:
        """Return the samples at ``indices``, shape (num_selected,), in that order."""
        rows = np.asarray(indices, dtype=np.int64)
        return Samples(self.inputs[rows], select_rows(self.columns, rows))

    def with_columns(self, **columns: Any) -> Samples:
        """Return these samples with the given columns added or replaced."""
        return Samples(self.inputs, {**self.columns, **columns})

    def digest_parts(self) -> object:
        """Return all columns, in the order that the names of deployed clients' files rest on."""
        names = ("inputs", "label", "domain", "group", "record", "target")
        return {name: getattr(self, name) for name in names} | {**self.columns}


def _to_column(values: Any) -> Any:
    if isinstance(values, np.ndarray):
        return values
    return tuple(values) if isinstance(values[0], str) else np.asarray(values)


def select_rows(columns: Columns, rows: Int64Array) -> Columns:
    """Return the values of each column at the indices ``rows``, shape (num_selected,)."""
    return {
        name: values[rows]
        if isinstance(values, np.ndarray)
        else tuple(map(values.__getitem__, rows.tolist()))
        for name, values in columns.items()
    }


def _isin(keys: Sequence[str], others: Sequence[str]) -> BoolArray:
    smaller, larger = sorted((keys, others), key=len)
    shared = set(smaller).intersection(larger)
    return np.fromiter(map(shared.__contains__, keys), bool, len(keys))


def concat_datasets(parts: Iterable[Samples]) -> Samples:
    """Concatenate datasets in order.

    If only some have a column of strings, the others get "". If only some have a column of numbers,
    other than the label, it is left out.
    """
    parts = tuple(parts)
    if any(part.record for part in parts):
        parts = tuple(part.with_columns(record=part.record_keys) for part in parts)
    own = [{**part.columns, "label": part.label} for part in parts if len(part)]
    columns: dict[str, Any] = {}
    for name, example in ChainMap(*own).items():
        if isinstance(example, tuple):
            filled = (part.columns.get(name) or ("",) * len(part) for part in parts)
            columns[name] = tuple(chain.from_iterable(filled))
        elif all(name in found for found in own):
            columns[name] = np.concatenate([found[name] for found in own])
    return Samples(concat_inputs(part.inputs for part in parts), columns)


def hash_texts(texts: Iterable[str], seed: int, purpose: str) -> AnyArray:
    """Return 64 bits of the SHA-256 hash of each text, salted with ``seed`` and ``purpose``."""
    prefix = str(derive_seed(seed, "", 0, purpose)).encode()
    hashes = np.fromiter((hashlib.sha256(prefix + text.encode()).digest() for text in texts), "S8")
    return hashes.view(">u8").astype(np.uint64)


def hash_order(dataset: Samples, seed: int, purpose: str) -> Int64Array:
    """Return a pseudorandom permutation that sorts the samples by their salted hash.

    The resulting order is independent of the input order, since ties between equal inputs are
    broken by label and domain. Each ``purpose`` gives a different permutation.
    """
    # By their content, all people with equal rows would be adjacent.
    by_record = dataset.record and isinstance(dataset.inputs, TableRows)
    keys = dataset.record if by_record else dataset.inputs.content_keys()
    hashes = hash_texts(keys, seed, purpose)
    order = np.argsort(hashes)
    if np.diff(hashes[order]).all():  # no ties
        return order
    return np.lexsort((Coded.of_strings(dataset.domain).codes, dataset.label, hashes))


def largest_remainder(total: int, weights: Sequence[int]) -> list[int]:
    """Split ``total`` in proportion to ``weights`` by the largest-remainder method (Hamilton).

    Ties go to the lower index. If all weights are zero, they are treated as equal.
    """
    weights = list(weights) if sum(weights) else [1] * len(weights)
    total_weight = sum(weights)
    parts = [total * weight // total_weight for weight in weights]
    remainders = [total * weight % total_weight for weight in weights]
    order = sorted(range(len(weights)), key=lambda index: (-remainders[index], index))
    for index in order[: total - sum(parts)]:
        parts[index] += 1
    return parts


def format_truncated(items: Sequence[object]) -> str:
    """Join the first ``MAX_LISTED`` items with commas, on one printable line."""
    text = sanitize(", ".join(str(item) for item in items[:MAX_LISTED]))
    return f"{text}, …" if len(items) > MAX_LISTED else text


def record_keys(inputs: Inputs, order: Int64Array | None = None) -> tuple[str, ...]:
    """Return a key per sample that is equal only for copies of one record.

    Equal texts or images are copies. Equal table rows need not be: with five yes/no columns, most
    patients share their row with others.

    Table rows that can coincide by chance get keys of their own. These recur only in a table with
    exactly the same rows, so a file that is used twice is still recognized.

    Args:
        inputs: The samples of one file or split.
        order: A permutation, shape (num_samples,), in which equal rows are numbered.

    Example:
        >>> answers = TableRows.from_python([[0, 1], [0, 1], [1, 1]], "answers")
        >>> len(set(record_keys(answers)))
        3
    """
    keys = list(inputs.duplicate_keys())
    if not isinstance(inputs, TableRows) or not (is_common := _can_coincide(inputs)).any():
        return tuple(keys)
    table_id = fingerprint(sorted(keys))[:16]
    seen: Counter[str] = Counter()
    rows = np.arange(len(keys)) if order is None else order
    for row in rows[is_common[rows]].tolist():
        seen[keys[row]] += 1
        keys[row] = f"{keys[row]}:{table_id}:{seen[keys[row]]}"
    return tuple(keys)


def find_coincidences(parts: Sequence[Samples]) -> BoolArray:
    """Mark the table rows of all ``parts`` whose record key another part could have by chance.

    A row that is unique in its own file has its content as its key, however few columns it has.
    """
    inputs = concat_inputs(part.inputs for part in parts)
    if not isinstance(inputs, TableRows):
        return np.zeros(len(inputs), bool)
    records = chain.from_iterable(part.record_keys for part in parts)
    is_content = np.fromiter(
        map(eq, records, inputs.duplicate_keys(), strict=True), bool, len(inputs)
    )
    return is_content & _can_coincide(inputs)


def _can_coincide(rows: TableRows) -> BoolArray:
    """Mark the rows that another person could share, if the columns were independent."""
    columns = chain(rows.numbers.T, (cells.coded.codes for cells in rows.strings))
    return can_coincide(columns, len(rows))


def encode_groups(groups: Sequence[str]) -> Int64Array:
    """Number the distinct groups in order of first occurrence, shape (num_samples,).

    Example:
        >>> encode_groups(["P7", "P2", "P7"]).tolist()
        [0, 1, 0]
    """
    return factorize(groups)[1].astype(np.int64)

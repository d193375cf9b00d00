"""Where the answers of classifiers are kept: one array a party, filled block by block."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy as np

from fedkd.arrays import Float64Array, GenericArray
from fedkd.errors import rejected
from fedkd.files import write_array
from fedkd.protocol.encoding import answered_rows, as_stored
from fedkd.protocol.intake import Intake
from fedkd.protocol.release import WIDEST_EMBEDDING, Release, RowRange, check_release
from fedkd.subclass.question import Question

from ..store import FRAMING, ReleaseStore

WIDEST_VALUE = 8  # bytes
ANSWERED = "answered.npy"
VectorName = Literal["bias", "domain"]
"""What a party tells once for a whole set, named as the request that asks for it."""


@dataclass(frozen=True)
class ProbabilityStore(ReleaseStore):
    """Label probabilities in ``<party>/probs.npy``, as encoded, and vectors beside them.

    ``labels`` is how many there are. Rows that never came stay zeros, as those without an answer;
    ``<party>/answered.npy`` tells them from the others where a party has some.
    """

    labels: int

    def reply_limit(self, party: str, rows: RowRange) -> int:
        """Return the most bytes that an honest answer for these rows can take on the wire."""
        return (rows[1] - rows[0]) * self.labels * WIDEST_VALUE + FRAMING

    def check_content(self, party: str, release: Release, rows: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` for anything but label probabilities."""
        check_release(
            release,
            kind="probabilities",
            transfer_id=self.public.id,
            label_id=self.label_id,
            rows=rows,
            labels=self.labels,
        )
        _check_form(self.folder / party / "probs.npy", as_stored(release.arrays))

    def write(self, party: str, release: Release, rows: RowRange) -> None:
        """Write the probabilities into their rows."""
        path, probs = self.folder / party / "probs.npy", as_stored(release.arrays)
        place = self.public.place(rows)
        if len(probs) == len(self.public):
            write_array(path, np.ascontiguousarray(probs))
        else:
            if not path.is_file():
                _create(path, (len(self.public), *probs.shape[1:]), probs.dtype)
            _fill(path, probs, place)
        answered, marks = answered_rows(probs), path.with_name(ANSWERED)
        if not answered.all() and not marks.is_file():
            _create(marks, (len(self.public),), np.dtype(np.bool_), blank=True)
        if marks.is_file():
            _fill(marks, answered, place)

    def unanswered(self, party: str) -> int:
        """Return how many rows a party has delivered without an answer."""
        marks = self.folder / party / ANSWERED
        return int((~np.load(marks, allow_pickle=False)).sum()) if marks.is_file() else 0

    def check_vector(self, name: VectorName, release: Release, count: int) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` for anything but this vector.

        Args:
            name: of the vector.
            release: what came.
            count: how many random inputs, or rows of the set, it answers for.
        """
        check_release(
            release,
            kind="statistic" if name == "bias" else name,
            transfer_id=self.public.id,
            label_id=self.label_id,
            rows=(0, count),
            labels=self.labels,
        )

    def write_vector(self, party: str, name: VectorName, values: GenericArray) -> None:
        """Write a vector that was checked."""
        write_array(self.folder / party / f"{name}.npy", values)

    def has_vector(self, party: str, name: VectorName) -> bool:
        """Whether this vector of a party is stored."""
        return (self.folder / party / f"{name}.npy").is_file()

    def intake(self, sizes: Mapping[str, int], vectors: Collection[VectorName] = ()) -> Intake:
        """Return the read-only view over those parties that delivered anything.

        Args:
            sizes: private rows of every party that may take part.
            vectors: those that they were asked for.
        """
        parties = tuple(party for party in sorted(sizes) if self.delivered_blocks(party))
        present = np.zeros((len(parties), len(self.public)), bool)
        for index, party in enumerate(parties):
            for rows in self.delivered_blocks(party):
                present[index, self.public.place(rows)] = True
            if (marks := self.folder / party / ANSWERED).is_file():
                present[index] &= np.load(marks, allow_pickle=False)

        def read(name: VectorName) -> Float64Array | None:
            if name not in vectors or not parties:  # nobody was asked about this set
                return None
            files = [self.folder / party / f"{name}.npy" for party in parties]
            return np.stack([np.load(f, allow_pickle=False) for f in files]).astype(np.float64)

        return Intake(
            folder=self.folder,
            parties=parties,
            rows=len(self.public),
            labels=self.labels,
            sizes=np.array([sizes[party] for party in parties], np.float64),
            bias=read("bias"),
            domain=read("domain"),
            present=None if present.all() else present,
        )


@dataclass(frozen=True)
class FollowUpStore(ReleaseStore):
    """Answers to one follow-up question, in ``<party>/<question>.npy`` beside the probabilities.

    Rows that never came stay NaN.
    """

    labels: int
    question: Question

    @property
    def log(self) -> str:
        """Name of the file in a party's folder that lists its blocks."""
        return f"received-{self.question.name}.jsonl"

    def reply_limit(self, party: str, rows: RowRange) -> int:
        """Return the most bytes that an honest answer for these rows can take on the wire."""
        wide = self.question.kind == "embeddings"
        values = (
            self.labels + WIDEST_EMBEDDING if wide else self.labels * self.question.split.subclasses
        )
        return (rows[1] - rows[0]) * values * WIDEST_VALUE + FRAMING

    def check_content(self, party: str, release: Release, rows: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` for anything but an answer to the question."""
        check_release(
            release,
            kind=self.question.kind,
            transfer_id=self.public.id,
            label_id=self.label_id,
            rows=rows,
            labels=self.labels,
            columns=self.question.split.subclasses,
        )
        _check_form(self._path(party), release.arrays[self.question.kind])

    def write(self, party: str, release: Release, rows: RowRange) -> None:
        """Write the answer into its rows."""
        values = release.arrays[self.question.kind]
        self._create(party, values.shape[1:], values.dtype)
        _fill(self._path(party), values, self.public.place(rows))

    def fill_silent(self, party: str) -> None:
        """Store an answer without any row for a party that gave none, so that readers find one."""
        wide = self.question.kind == "embeddings"
        shape = (1,) if wide else (self.labels, self.question.split.subclasses)
        self._create(party, shape, np.dtype(np.float16))

    def _path(self, party: str) -> Path:
        return self.folder / party / f"{self.question.name}.npy"

    def _create(self, party: str, shape: tuple[int, ...], dtype: np.dtype[np.generic]) -> None:
        if not self._path(party).is_file():
            _create(self._path(party), (len(self.public), *shape), dtype, blank=np.nan)


def _check_form(path: Path, values: GenericArray) -> None:
    """Raise unless rows have the dtype and the shape of those that the party sent before."""
    if not path.is_file():
        return
    stored = np.load(path, mmap_mode="r")
    before, current = ((a.dtype, a.shape[1:]) for a in (stored, values))
    if before != current:
        raise rejected("dtype and shape of a row", current, f"stay {before} for all blocks")


def _create(
    path: Path, shape: tuple[int, ...], dtype: np.dtype[np.generic], blank: float | None = None
) -> None:
    """Atomically create an array of zeros, or of ``blank``."""
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".{path.name}.partial")
    array = np.lib.format.open_memmap(partial, mode="w+", dtype=dtype, shape=shape)
    if blank is not None:
        array[:] = blank
    array.flush()
    partial.replace(path)


def _fill(path: Path, values: GenericArray, rows: slice) -> None:
    array = np.lib.format.open_memmap(path, mode="r+")
    array[rows] = values
    array.flush()

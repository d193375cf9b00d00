"""Where the answers of classifiers are kept: one array a client, filled block by block."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array, GenericArray
from fedkd._utils.files import write_array
from fedkd.errors import rejected
from fedkd.protocol.encoding import prediction_mask, to_storage_format
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.protocol.release import MAX_EMBEDDING_DIM, Release, RowRange, check_release
from fedkd.subclass.query import FollowUpQuery

from ..store import FRAMING_BYTES, ReleaseStore

MAX_ITEM_BYTES = 8  # bytes
MASK_FILE = "mask.npy"
VectorName = Literal["bias", "domain"]
"""What a client tells once for a whole set, named as the request that asks for it."""


@dataclass(frozen=True)
class PredictionStore(ReleaseStore):
    """Label probabilities in ``<client>/probs.npy``, as encoded, and vectors beside them.

    ``num_classes`` is how many there are. Rows that never came stay zeros, as those without an answer;
    ``<client>/mask.npy`` tells them from the others where a client has some.
    """

    num_classes: int

    def max_reply_bytes(self, client: str, row_range: RowRange) -> int:
        """Return the most bytes that an honest answer for these rows can take on the wire."""
        return (row_range[1] - row_range[0]) * self.num_classes * MAX_ITEM_BYTES + FRAMING_BYTES

    def check_content(self, client: str, release: Release, row_range: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` for anything but label probabilities."""
        check_release(
            release,
            kind="probabilities",
            transfer_id=self.public.id,
            label_id=self.label_id,
            row_range=row_range,
            num_classes=self.num_classes,
        )
        _check_form(self.folder / client / "probs.npy", to_storage_format(release.arrays))

    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write the probabilities into their rows."""
        path, probs = self.folder / client / "probs.npy", to_storage_format(release.arrays)
        place = self.public.relative_slice(row_range)
        if len(probs) == len(self.public):
            write_array(path, np.ascontiguousarray(probs))
        else:
            if not path.is_file():
                _create(path, (len(self.public), *probs.shape[1:]), probs.dtype)
            _fill(path, probs, place)
        answered, marks = prediction_mask(probs), path.with_name(MASK_FILE)
        if not answered.all() and not marks.is_file():
            _create(marks, (len(self.public),), np.dtype(np.bool_), blank=True)
        if marks.is_file():
            _fill(marks, answered, place)

    def count_abstentions(self, client: str) -> int:
        """Return how many rows a client has delivered without an answer."""
        marks = self.folder / client / MASK_FILE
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
            row_range=(0, count),
            num_classes=self.num_classes,
        )

    def write_vector(self, client: str, name: VectorName, values: GenericArray) -> None:
        """Write a vector that was checked."""
        write_array(self.folder / client / f"{name}.npy", values)

    def has_vector(self, client: str, name: VectorName) -> bool:
        """Whether this vector of a client is stored."""
        return (self.folder / client / f"{name}.npy").is_file()

    def load_predictions(
        self, sizes: Mapping[str, int], vectors: Collection[VectorName] = ()
    ) -> TeacherPredictions:
        """Return the read-only view over those clients that delivered anything.

        Args:
            sizes: private rows of every client that may take part.
            vectors: those that they were asked for.
        """
        clients = tuple(client for client in sorted(sizes) if self.received_chunks(client))
        present = np.zeros((len(clients), len(self.public)), bool)
        for index, client in enumerate(clients):
            for rows in self.received_chunks(client):
                present[index, self.public.relative_slice(rows)] = True
            if (marks := self.folder / client / MASK_FILE).is_file():
                present[index] &= np.load(marks, allow_pickle=False)

        def read(name: VectorName) -> Float64Array | None:
            if name not in vectors or not clients:  # nobody was asked about this set
                return None
            files = [self.folder / client / f"{name}.npy" for client in clients]
            return np.stack([np.load(f, allow_pickle=False) for f in files]).astype(np.float64)

        return TeacherPredictions(
            folder=self.folder,
            clients=clients,
            num_samples=len(self.public),
            num_classes=self.num_classes,
            client_sizes=np.array([sizes[client] for client in clients], np.float64),
            bias=read("bias"),
            density_ratios=read("domain"),
            mask=None if present.all() else present,
        )


@dataclass(frozen=True)
class FollowUpStore(ReleaseStore):
    """Answers to one follow-up question, in ``<client>/<question>.npy`` beside the probabilities.

    Rows that never came stay NaN.
    """

    num_classes: int
    query: FollowUpQuery

    @property
    def log_name(self) -> str:
        """Name of the file in a client's folder that lists its blocks."""
        return f"received-{self.query.name}.jsonl"

    def max_reply_bytes(self, client: str, row_range: RowRange) -> int:
        """Return the most bytes that an honest answer for these rows can take on the wire."""
        wide = self.query.kind == "embeddings"
        values = (
            self.num_classes + MAX_EMBEDDING_DIM
            if wide
            else self.num_classes * self.query.split.subclasses
        )
        return (row_range[1] - row_range[0]) * values * MAX_ITEM_BYTES + FRAMING_BYTES

    def check_content(self, client: str, release: Release, row_range: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` for anything but an answer to the question."""
        check_release(
            release,
            kind=self.query.kind,
            transfer_id=self.public.id,
            label_id=self.label_id,
            row_range=row_range,
            num_classes=self.num_classes,
            columns=self.query.split.subclasses,
        )
        _check_form(self._path(client), release.arrays[self.query.kind])

    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write the answer into its rows."""
        values = release.arrays[self.query.kind]
        self._create(client, values.shape[1:], values.dtype)
        _fill(self._path(client), values, self.public.relative_slice(row_range))

    def fill_missing(self, client: str) -> None:
        """Store an answer without any row for a client that gave none, so that readers find one."""
        wide = self.query.kind == "embeddings"
        shape = (1,) if wide else (self.num_classes, self.query.split.subclasses)
        self._create(client, shape, np.dtype(np.float16))

    def _path(self, client: str) -> Path:
        return self.folder / client / f"{self.query.name}.npy"

    def _create(self, client: str, shape: tuple[int, ...], dtype: np.dtype[np.generic]) -> None:
        if not self._path(client).is_file():
            _create(self._path(client), (len(self.public), *shape), dtype, blank=np.nan)


def _check_form(path: Path, values: GenericArray) -> None:
    """Raise unless rows have the dtype and the shape of those that the client sent before."""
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

"""On-disk storage of classifier predictions, with one array per client, filled in chunks.

The arrays are memory-mapped, so that all teachers' predictions need not fit in memory together.
Aggregation reads them through ``TeacherPredictions``. Probabilities that belong to no single
client, such as a secure sum, are stored under the pseudo-client ``sum``.
"""

import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, GenericArray
from fedkd._utils.disk import (
    reserve_space,
)
from fedkd._utils.files import write_array
from fedkd._utils.json_lines import append_jsonl
from fedkd._utils.shared_weights import unseal
from fedkd.aggregation.instance_weights import MAX_ODDS, MIN_ODDS
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.protocol.encoding import prediction_mask, to_storage_format
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.federation.protocol.release import Release, RowRange
from fedkd.federation.releases import ARRAY_RELEASES
from fedkd.federation.releases.base import ArrayRelease
from fedkd.federation.releases.predictions import Probabilities
from fedkd.federation.releases.steps import Outputs
from fedkd.methods.subclass_query import FollowUpQuery

from ..release_store import ReleaseStore

MASK_FILE = "mask.npy"


@dataclass(frozen=True)
class ClassificationStore(ReleaseStore):
    """Base class for on-disk storage of the classifier outputs that clients send."""

    num_classes: int

    def _write_rows(
        self, path: Path, values: GenericArray, row_range: RowRange, missing: float = 0
    ) -> None:
        """Write a chunk to an .npy file, which is first created with all values ``missing``."""
        if len(values) == len(self.public):
            write_array(path, values)
            return
        if not path.is_file():
            shape = (len(self.public), *values.shape[1:])
            path.parent.mkdir(parents=True, exist_ok=True)
            partial = path.with_name(f".{path.name}.partial")
            array = np.lib.format.open_memmap(partial, mode="w+", dtype=values.dtype, shape=shape)
            with partial.open("r+b") as file:
                reserve_space(file)
            if missing:  # A new file is already zero.
                array[:] = missing
            array.flush()
            partial.replace(path)
        unseal(path)
        array = np.lib.format.open_memmap(path, mode="r+")
        array[self.public.relative_slice(row_range)] = values
        array.flush()


@dataclass(frozen=True)
class PredictionStore(ClassificationStore):
    """Store for encoded class probabilities (``<client>/probs.npy``) and per-client statistics.

    Missing rows are zero. If a client abstains on some samples, ``<client>/mask.npy`` marks them.
    """

    def declaration(self, client: str) -> ArrayRelease:
        """Return the declaration of class probabilities."""
        return Probabilities(num_classes=self.num_classes)

    def check(self, client: str, release: Release, row_range: RowRange) -> None:
        """Validate a chunk, which must have the encoding of the client's earlier chunks."""
        super().check(client, release, row_range)
        _check_consistent(self.folder / client / "probs.npy", to_storage_format(release.arrays))

    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write a chunk of probabilities and update the abstention mask."""
        path = self.folder / client / "probs.npy"
        probs = to_storage_format(release.arrays)
        self._write_rows(path, probs, row_range)
        mask = prediction_mask(probs)
        mask_file = path.with_name(MASK_FILE)
        if not mask.all() or mask_file.is_file():
            self._write_rows(mask_file, mask, row_range, missing=True)
        if "log_odds" in release.arrays:
            log_odds = release.arrays["log_odds"].clip(*np.log([MIN_ODDS, MAX_ODDS]))
            self._write_rows(path.with_name("log_odds.npy"), log_odds.astype(np.float16), row_range)
        for name in release.arrays.keys() & {"class_prior", "classes", "nesting"}:
            write_array(path.with_name(f"{name}.npy"), release.arrays[name])

    def count_abstentions(self, client: str) -> int:
        """Count the samples in a client's received chunks that have no prediction."""
        mask_file = self.folder / client / MASK_FILE
        return int((~np.load(mask_file, allow_pickle=False)).sum()) if mask_file.is_file() else 0

    def load_predictions(self, sizes: Mapping[str, int]) -> TeacherPredictions:
        """Return a read-only view of the clients in ``sizes`` that delivered at least one chunk."""
        clients = tuple(client for client in sorted(sizes) if self.received_chunks(client))
        present = np.zeros((len(clients), len(self.public)), bool)
        for index, client in enumerate(clients):
            for rows in self.received_chunks(client):
                present[index, self.public.relative_slice(rows)] = True
            mask_file = self.folder / client / MASK_FILE
            if mask_file.is_file():
                present[index] &= np.load(mask_file, allow_pickle=False)

        def read(name: str, size: int, default: float = 0) -> Float64Array | None:
            files = [self.folder / client / f"{name}.npy" for client in clients]
            if not any(file.is_file() for file in files):
                return None
            missing = np.full(size, default)
            return np.array([np.load(f) if f.is_file() else missing for f in files], float)

        log_odds = read("log_odds", len(self.public))
        nesting = read("nesting", self.num_classes)
        return TeacherPredictions(
            folder=self.folder,
            clients=clients,
            num_samples=len(self.public),
            num_classes=self.num_classes,
            client_sizes=np.array([sizes[client] for client in clients], np.float64),
            bias=read("bias", self.num_classes),
            odds=None if log_odds is None else np.exp(log_odds, dtype=np.float32),
            class_counts=read("class_prior", self.num_classes),
            mask=None if present.all() else present,
            coverage=read("classes", self.num_classes, 1),
            nesting=None if nesting is None else nesting.astype(np.int64) - 1,
        )


@dataclass(frozen=True)
class OutputStore(ClassificationStore):
    """Store for a teacher's other outputs, such as embeddings, as ``<client>/<name>.npy``.

    It keeps the array that has the name of the release's kind. Missing rows are NaN.
    """

    release: Outputs
    name: str

    @classmethod
    def beside(cls, store: PredictionStore, release: Outputs, name: str = "") -> Self:
        """Open the store next to that of the probabilities. By default, the name is the kind."""
        name = name or release.declared.kind
        return cls(store.folder, store.public, store.label_id, store.num_classes, release, name)

    @classmethod
    def for_query(cls, store: PredictionStore, query: FollowUpQuery) -> Self:
        """Open the store in which a method finds the replies to its query."""
        sizes = {"num_classes": store.num_classes, "num_subclasses": query.split.subclasses}
        release = Outputs(ARRAY_RELEASES[query.kind](**sizes), range(*store.public.row_range))
        return cls.beside(store, release, query.name)

    @property
    def log_name(self) -> str:
        """Name of the per-client log of received chunks."""
        return f"received-{self.name}.jsonl"

    @property
    def chunks(self) -> tuple[RowRange, ...]:
        """The ranges of the queries, or a single one if the array has no row per query."""
        rows = self.release.rows
        return self.public.chunks if self.release.is_chunked else ((rows.start, rows.stop),)

    def declaration(self, client: str) -> ArrayRelease:
        """Return the step's declaration."""
        return self.release.declared

    def check(self, client: str, release: Release, row_range: RowRange) -> None:
        """Validate a chunk, which must have the dtype and width of the client's earlier chunks."""
        super().check(client, release, row_range)
        _check_consistent(self._path(client), release.arrays[release.kind])

    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write a chunk of a client's outputs."""
        values = release.arrays[release.kind]
        if self.release.is_chunked:
            self._write_rows(self._path(client), values, row_range, np.nan)
        else:
            write_array(self._path(client), values)

    def read(self, client: str) -> dict[str, Float64Array]:
        """Return a client's array by name."""
        return {self.release.declared.kind: np.load(self._path(client)).astype(np.float64)}

    def write_whole(self, client: str, values: GenericArray) -> None:
        """Store outputs that the server computed itself, with one row per sample."""
        write_array(self._path(client), values)
        for chunk in self.missing_chunks(client):
            append_jsonl(self.folder / client / self.log_name, {"row_range": list(chunk)})

    def fill_missing(self, client: str) -> None:
        """Store an array of NaN if the client sent nothing.

        An axis whose size the client chooses, such as the embedding dimension, gets the size 1.
        """
        declared = self.release.declared
        _, *axes = declared.specs[declared.kind].shape
        shape = [declared.sizes.get(str(axis), 1) for axis in axes]
        if not self._path(client).is_file():
            write_array(self._path(client), np.full((len(self.public), *shape), np.nan, np.float16))

    def _path(self, client: str) -> Path:
        return self.folder / client / f"{self.name}.npy"


def _check_consistent(path: Path, values: GenericArray) -> None:
    """Check that a chunk has the same dtype and row shape as the client's earlier chunks."""
    if not path.is_file():
        return
    stored = np.load(path, mmap_mode="r")
    before, current = ((a.dtype, a.shape[1:]) for a in (stored, values))
    if before != current:
        message = f"The chunk has dtype and row shape $value, but earlier chunks had {before}."
        raise ReleaseError(message, code="inconsistent_chunks", value=current)


def store_aggregate(
    store: PredictionStore, probs: Float32Array, name: str = AGGREGATE_NAME
) -> None:
    """Store probabilities that the server has computed, in place of any earlier ones.

    Args:
        store: The store of one public dataset.
        probs: Aggregated probabilities, shape (num_samples, num_classes).
        name: The teacher that they stand for. By default, the pseudo-client ``sum``.
    """
    folder = store.folder / name
    shutil.rmtree(folder, ignore_errors=True)
    write_array(folder / "probs.npy", probs)
    for chunk in store.chunks:
        append_jsonl(folder / store.log_name, {"row_range": list(chunk)})
    store.received_chunks(name).update(store.chunks)

"""Chunked, read-only access to the teachers' stored predictions on a public dataset."""

import hashlib
import math
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array, GenericArray
from fedkd._utils.files import write_array
from fedkd.aggregation.ensemble import AddedTeacher, Ensemble
from fedkd.federation.protocol.encoding import decode

NpyHeader = tuple[np.dtype[np.generic], tuple[int, ...], int]
"""The dtype, shape and data offset of an .npy file."""


@dataclass(frozen=True)
class PredictionFiles:
    """The files in which the server stores the clients' validated predictions.

    Attributes:
        folder: Directory with one subdirectory per client.
        clients: Client names, sorted so that results do not depend on the order of replies.
        headers: Cache of .npy headers, shared between views of the same files.
    """

    folder: Path
    clients: tuple[str, ...]
    headers: dict[str, NpyHeader] = field(
        default_factory=dict, repr=False, compare=False, kw_only=True
    )

    def path(self, client: str) -> Path:
        """Return the path of a client's probabilities file."""
        return self.folder / client / "probs.npy"

    def read_raw(self, client: str, rows: slice) -> GenericArray:
        """Read consecutive rows of a client's probabilities without decoding them.

        For small chunks, a plain read is faster than memory mapping.

        Raises:
            EOFError: If the file is truncated.
        """
        path = f"{self.folder}/{client}/probs.npy"  # pathlib is too slow for this hot path
        dtype, shape, offset = self._header(path)
        array = np.empty((rows.stop - rows.start, *shape[1:]), dtype)
        file = os.open(path, os.O_RDONLY)
        try:
            start = offset + rows.start * dtype.itemsize * math.prod(shape[1:])
            count = os.preadv(file, [array.view(np.uint8).data], start)
        finally:
            os.close(file)
        if count != array.nbytes:
            raise EOFError(f"The probabilities file of {client} is truncated.")
        return array

    def _header(self, path: str) -> NpyHeader:
        if path not in self.headers:
            file = np.load(path, mmap_mode="r")
            assert file.flags.c_contiguous, "predictions must be stored in row-major order"
            self.headers[path] = (file.dtype, file.shape, int(file.offset))
        return self.headers[path]

    def read_follow_up(self, client: str, name: str) -> GenericArray:
        """Memory-map a client's embeddings or LELP pseudo-subclass outputs; NaN where missing."""
        array: GenericArray = np.load(self.folder / client / f"{name}.npy", mmap_mode="r")
        return array

    def files(self, *, follow_ups: bool) -> list[Path]:
        """List the clients' arrays, with or without embeddings and pseudo-subclass outputs."""
        files = (file for c in self.clients for file in sorted((self.folder / c).glob("*.npy")))
        return [
            f for f in files if follow_ups or not f.with_name(f"received-{f.stem}.jsonl").exists()
        ]

    def content_hash(self) -> str:
        """Return the SHA-256 hash of all client names and files, in sorted order."""
        hasher = hashlib.sha256()
        for client in self.clients:
            for file in sorted((self.folder / client).glob("[!.]*")):  # without checksums
                hasher.update(f"{client}/{file.name}\0".encode())
                hasher.update(hashlib.sha256(file.read_bytes()).digest())
        return hasher.hexdigest()


@dataclass(frozen=True)
class TeacherPredictions(Ensemble, PredictionFiles):
    """The teachers' class probabilities, read from disk in chunks by distillation methods."""

    @property
    def teacher_names(self) -> tuple[str, ...]:
        """The names of the clients."""
        return self.clients

    @property
    def scratch_dir(self) -> Path:
        """The predictions' directory, since the system's temporary one may be in memory."""
        return self.folder

    def follow_up(self, teacher_index: int, name: str) -> GenericArray:
        """Memory-map a teacher's embeddings or LELP pseudo-subclass probabilities."""
        return self.read_follow_up(self.clients[teacher_index], name)

    def read(self, teacher_index: int, rows: slice) -> Float32Array:
        """Read and decode a teacher's probabilities, shape (chunk_size, num_classes)."""
        stored = self.read_raw(self.clients[teacher_index], rows)
        if stored.dtype == np.float16:
            import torch  # noqa: PLC0415 (slow to import, but converts float16 faster than NumPy)

            stored = torch.from_numpy(stored).float().numpy()
        return decode(stored, self.num_classes)

    def _store(self, teacher: AddedTeacher) -> tuple[int, dict[str, Any]]:
        write_array(self.path(teacher.name), teacher.probs.astype(np.float32))
        clients = tuple(sorted([*self.clients, teacher.name]))
        return clients.index(teacher.name), {"clients": clients}

"""The intake: what all clients answered for one public set, on disk and read in blocks of rows."""

from __future__ import annotations

import hashlib
import math
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import numpy as np

from fedkd._utils.arrays import BoolArray, Float32Array, Float64Array, GenericArray, Int64Array

NpyHeader = tuple[np.dtype[np.generic], tuple[int, ...], int]
"""Of a file with an array: dtype, shape, and where the first row begins."""
PROB_FLOOR = 1e-6  # added to every probability, so that logarithms are finite


def smooth_probs(probs: GenericArray, prior_factors: Float64Array | None = None) -> Float64Array:
    """Return one teacher's (p + 1e-6) g / Σ, (rows, labels), as all that makes targets reads it.

    A client calls it on its own answers; the server decodes stored ones to the same numbers in
    float32 (:func:`fedkd.aggregation.chunks.read_teacher`). ``prior_factors`` g are (labels,).
    """
    floored = np.asarray(probs, np.float64) + PROB_FLOOR
    if prior_factors is not None:
        floored *= prior_factors
    return np.asarray(floored / floored.sum(axis=-1, keepdims=True), np.float64)


def correct_bias(
    bias: Float64Array | None, prior_factors: Float64Array | None
) -> Float64Array | None:
    """Return bias vectors as the answers are read that they are compared with.

    They are answers too, to text without content: a prior that is taken out of the ones goes out
    of the others. Both arrays are (teachers, labels), or one teacher's (labels,).
    """
    return bias if bias is None or prior_factors is None else smooth_probs(bias, prior_factors)


@dataclass(frozen=True)
class TeacherPredictions:
    """A read-only view of the accepted answers, all that a distillation method gets to see.

    Attributes:
        folder: holds a folder for each client.
        clients: those that answered, sorted by name, so that no sum depends on who came first.
        num_samples: rows of the public set.
        num_classes: number of labels.
        client_sizes: private rows of each client, n_k, (teachers,) float64.
        bias: bias vectors b_k, (teachers, labels) float64. None where nobody was asked for them.
        density_ratios: how much likelier each row is among a client's own than among all, (teachers, rows)
            float64. None where nobody was asked.
        mask: which rows a teacher answered, (teachers, rows) bool. None: all. Elsewhere it
            answers uniformly and must get no weight.
        fine_labels: true subclasses of the rows, (rows,), where a simulation knows them; for
            reference bounds alone.
        prior_factors: factors of each teacher's probabilities, (teachers, labels) float64, by which its
            prior is taken out. None: its answers are read as they came.
        prior_strength: the power of the priors in these factors, from 0 to 1.
        trust_weights: factors of the teachers' weights, (teachers,) or (teachers, rows) float64. None: 1.
        robust: what stands in place of a weighted mean of the teachers.
        headers: what the files that were read so far say of themselves, for all views of them.
    """

    folder: Path
    clients: tuple[str, ...]
    num_samples: int
    num_classes: int
    client_sizes: Float64Array
    bias: Float64Array | None = None
    density_ratios: Float64Array | None = None
    mask: BoolArray | None = None
    fine_labels: Int64Array | None = None
    prior_factors: Float64Array | None = None
    prior_strength: float = 0.0
    trust_weights: Float64Array | None = None
    robust: Literal["none", "median", "trimmed-mean", "geometric-median"] = "none"
    headers: dict[str, NpyHeader] = field(default_factory=dict, repr=False, compare=False)

    def path(self, client: str) -> Path:
        """Return where one client's probabilities are."""
        return self.folder / client / "probs.npy"

    def read_raw(self, client: str, rows: slice) -> GenericArray:
        """Return consecutive rows of one client's probabilities as they came.

        They are read, not mapped: mapping costs more than it saves for so few at a time.
        """
        path = f"{self.folder}/{client}/probs.npy"  # thousands of clients in thousands of blocks
        dtype, shape, offset = self._header(path)
        array = np.empty((rows.stop - rows.start, *shape[1:]), dtype)
        file = os.open(path, os.O_RDONLY)
        try:
            start = offset + rows.start * dtype.itemsize * math.prod(shape[1:])
            count = os.preadv(file, [array.view(np.uint8).data], start)
        finally:
            os.close(file)
        if count != array.nbytes:
            raise EOFError(f"probabilities of {client} are too short")
        return array

    def _header(self, path: str) -> NpyHeader:
        if path not in self.headers:
            file = np.load(path, mmap_mode="r")
            assert file.flags.c_contiguous, "stored row by row"
            self.headers[path] = (file.dtype, file.shape, int(file.offset))
        return self.headers[path]

    def read_mask(self, rows: slice) -> Float32Array:
        """Return 1 where a teacher answered and 0 elsewhere, (teachers, rows)."""
        if self.mask is None:
            return np.ones((len(self.clients), rows.stop - rows.start), np.float32)
        return self.mask[:, rows].astype(np.float32)

    def read_follow_up(self, client: str, name: str) -> GenericArray:
        """Return one client's answers to a follow-up question, memory-mapped (rows, ...).

        Rows that it did not deliver are NaN.
        """
        array: GenericArray = np.load(self.folder / client / f"{name}.npy", mmap_mode="r")
        return array

    def content_hash(self) -> str:
        """Return the sha256 over client names and their files, in name order."""
        digest = hashlib.sha256()
        for client in self.clients:
            for file in sorted((self.folder / client).iterdir()):
                digest.update(f"{client}/{file.name}\0".encode())
                digest.update(hashlib.sha256(file.read_bytes()).digest())
        return digest.hexdigest()

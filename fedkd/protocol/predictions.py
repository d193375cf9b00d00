"""Chunked, read-only access to the teachers' stored predictions on a public dataset."""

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
"""The dtype, shape and data offset of an .npy file."""
PROB_FLOOR = 1e-6  # added to every probability, so that logarithms are finite


def smooth_probs(probs: GenericArray, prior_factors: Float64Array | None = None) -> Float64Array:
    """Add 1e-6 to a teacher's probabilities, apply any class prior correction and renormalize.

    ``probs`` has shape (num_samples, num_classes) and ``prior_factors`` has shape (num_classes,).
    The server computes the same values in float32 in :func:`fedkd.aggregation.chunks.read_teacher`.
    """
    floored = np.asarray(probs, np.float64) + PROB_FLOOR
    if prior_factors is not None:
        floored *= prior_factors
    return np.asarray(floored / floored.sum(axis=-1, keepdims=True), np.float64)


def correct_bias(
    bias: Float64Array | None, prior_factors: Float64Array | None
) -> Float64Array | None:
    """Apply prior correction to bias vectors, to keep them comparable with corrected predictions.

    Both arrays have shape (num_teachers, num_classes) or (num_classes,).
    """
    return bias if bias is None or prior_factors is None else smooth_probs(bias, prior_factors)


@dataclass(frozen=True)
class TeacherPredictions:
    """Read-only view of the validated teacher predictions; the input of a distillation method.

    Attributes:
        folder: Directory with one subdirectory per client.
        clients: Client names, sorted so that results do not depend on the order of replies.
        num_samples: Size of the public dataset.
        num_classes: Number of classes.
        client_sizes: Training set sizes n_k, shape (num_teachers,).
        bias: Bias vectors b_k, shape (num_teachers, num_classes), if requested.
        density_ratios: Density of each sample under the client's data relative to the public data,
            shape (num_teachers, num_samples), if requested.
        mask: Available predictions, shape (num_teachers, num_samples), or None if all are. Missing
            predictions are read as uniform and must get zero weight.
        fine_labels: True subclasses, shape (num_samples,), for oracle baselines in simulations.
        prior_factors: Prior-correction factors, shape (num_teachers, num_classes), if any.
        prior_strength: Exponent of the prior correction, from 0 to 1.
        trust_weights: Weight multipliers, shape (num_teachers,) or (num_teachers, num_samples).
        robust: Byzantine-robust aggregation rule that replaces the weighted mean.
        headers: Cache of .npy headers, shared between views of the same files.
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
        """Return the path of a client's probabilities file."""
        return self.folder / client / "probs.npy"

    def read_raw(self, client: str, rows: slice) -> GenericArray:
        """Read consecutive rows of a client's probabilities without decoding them.

        For small chunks, a plain read is faster than memory mapping.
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

    def read_mask(self, rows: slice) -> Float32Array:
        """Return a 0/1 mask of available predictions, shape (num_teachers, num_samples)."""
        if self.mask is None:
            return np.ones((len(self.clients), rows.stop - rows.start), np.float32)
        return self.mask[:, rows].astype(np.float32)

    def read_follow_up(self, client: str, name: str) -> GenericArray:
        """Memory-map a client's subclass probabilities or embeddings. Missing rows are NaN."""
        array: GenericArray = np.load(self.folder / client / f"{name}.npy", mmap_mode="r")
        return array

    def content_hash(self) -> str:
        """Return the SHA-256 hash of all client names and files, in sorted order."""
        hasher = hashlib.sha256()
        for client in self.clients:
            for file in sorted((self.folder / client).iterdir()):
                hasher.update(f"{client}/{file.name}\0".encode())
                hasher.update(hashlib.sha256(file.read_bytes()).digest())
        return hasher.hexdigest()

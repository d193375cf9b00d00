"""The intake: what all parties answered for one public set, on disk and read in blocks of rows."""

from __future__ import annotations

import hashlib
import math
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import numpy as np

from fedkd.arrays import BoolArray, Float32Array, Float64Array, GenericArray, Int64Array

Header = tuple[np.dtype[np.generic], tuple[int, ...], int]
"""Of a file with an array: dtype, shape, and where the first row begins."""
FLOOR = 1e-6  # added to every probability, so that logarithms are finite


def floor_answers(probs: GenericArray, gains: Float64Array | None = None) -> Float64Array:
    """Return one teacher's (p + 1e-6) g / Σ, (rows, labels), as all that makes targets reads it.

    A party calls it on its own answers; the server decodes stored ones to the same numbers in
    float32 (:func:`fedkd.aggregation.blocks.read_teacher`). ``gains`` g are (labels,).
    """
    floored = np.asarray(probs, np.float64) + FLOOR
    if gains is not None:
        floored *= gains
    return np.asarray(floored / floored.sum(axis=-1, keepdims=True), np.float64)


def read_bias(bias: Float64Array | None, gains: Float64Array | None) -> Float64Array | None:
    """Return bias vectors as the answers are read that they are compared with.

    They are answers too, to text without content: a prior that is taken out of the ones goes out
    of the others. Both arrays are (teachers, labels), or one teacher's (labels,).
    """
    return bias if bias is None or gains is None else floor_answers(bias, gains)


@dataclass(frozen=True)
class Intake:
    """A read-only view of the accepted answers, all that a distillation method gets to see.

    Attributes:
        folder: holds a folder for each party.
        parties: those that answered, sorted by name, so that no sum depends on who came first.
        rows: rows of the public set.
        labels: number of labels.
        sizes: private rows of each party, n_k, (teachers,) float64.
        bias: bias vectors b_k, (teachers, labels) float64. None where nobody was asked for them.
        domain: how much likelier each row is among a party's own than among all, (teachers, rows)
            float64. None where nobody was asked.
        present: which rows a teacher answered, (teachers, rows) bool. None: all. Elsewhere it
            answers uniformly and must get no weight.
        fine_labels: true subclasses of the rows, (rows,), where a simulation knows them; for
            reference bounds alone.
        gains: factors of each teacher's probabilities, (teachers, labels) float64, by which its
            prior is taken out. None: its answers are read as they came.
        prior_strength: the power of the priors in these factors, from 0 to 1.
        trust: factors of the teachers' weights, (teachers,) or (teachers, rows) float64. None: 1.
        robust: what stands in place of a weighted mean of the teachers.
        headers: what the files that were read so far say of themselves, for all views of them.
    """

    folder: Path
    parties: tuple[str, ...]
    rows: int
    labels: int
    sizes: Float64Array
    bias: Float64Array | None = None
    domain: Float64Array | None = None
    present: BoolArray | None = None
    fine_labels: Int64Array | None = None
    gains: Float64Array | None = None
    prior_strength: float = 0.0
    trust: Float64Array | None = None
    robust: Literal["none", "median", "trimmed", "geometric-median"] = "none"
    headers: dict[str, Header] = field(default_factory=dict, repr=False, compare=False)

    def path(self, party: str) -> Path:
        """Return where one party's probabilities are."""
        return self.folder / party / "probs.npy"

    def stored(self, party: str, rows: slice) -> GenericArray:
        """Return consecutive rows of one party's probabilities as they came.

        They are read, not mapped: mapping costs more than it saves for so few at a time.
        """
        path = f"{self.folder}/{party}/probs.npy"  # thousands of parties in thousands of blocks
        dtype, shape, offset = self._header(path)
        array = np.empty((rows.stop - rows.start, *shape[1:]), dtype)
        file = os.open(path, os.O_RDONLY)
        try:
            start = offset + rows.start * dtype.itemsize * math.prod(shape[1:])
            count = os.preadv(file, [array.view(np.uint8).data], start)
        finally:
            os.close(file)
        if count != array.nbytes:
            raise EOFError(f"probabilities of {party} are too short")
        return array

    def _header(self, path: str) -> Header:
        if path not in self.headers:
            file = np.load(path, mmap_mode="r")
            assert file.flags.c_contiguous, "stored row by row"
            self.headers[path] = (file.dtype, file.shape, int(file.offset))
        return self.headers[path]

    def answered(self, rows: slice) -> Float32Array:
        """Return 1 where a teacher answered and 0 elsewhere, (teachers, rows)."""
        if self.present is None:
            return np.ones((len(self.parties), rows.stop - rows.start), np.float32)
        return self.present[:, rows].astype(np.float32)

    def follow_up(self, party: str, name: str) -> GenericArray:
        """Return one party's answers to a follow-up question, memory-mapped (rows, ...).

        Rows that it did not deliver are NaN.
        """
        array: GenericArray = np.load(self.folder / party / f"{name}.npy", mmap_mode="r")
        return array

    def digest(self) -> str:
        """Return the sha256 over party names and their files, in name order."""
        digest = hashlib.sha256()
        for party in self.parties:
            for file in sorted((self.folder / party).iterdir()):
                digest.update(f"{party}/{file.name}\0".encode())
                digest.update(hashlib.sha256(file.read_bytes()).digest())
        return digest.hexdigest()

"""Samples that exist only as embeddings of a frozen encoder or backbone."""

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, BinaryIO, Self

import numpy as np

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd.data.types.base import Inputs, Schema


@dataclass(frozen=True, eq=False)
class Embedded(Inputs):
    """Synthetic embeddings, which a head on the same frozen model reads in place of its inputs.

    They are never read from a user's file, so ``data.input_type`` cannot select them.

    Attributes:
        vectors: The embeddings, shape (num_samples, dim).
        source_type: The type of the inputs that they stand for, such as "text".
        source_schema: The schema of these inputs.
    """

    name = "embedded"
    default_model = "encoder"

    vectors: Float32Array
    source_type: str = "text"
    source_schema: Schema = field(default_factory=dict)

    @classmethod
    def from_columns(cls, columns: Mapping[str, Any], origin: str, root: Path | None) -> Self:
        """Stack a sole column of vectors."""
        (cells,) = columns.values()
        return cls(np.asarray(cells, np.float32))

    def __len__(self) -> int:
        return len(self.vectors)

    def sample(self, index: int) -> Float32Array:
        """Return one embedding, shape (dim,)."""
        return np.asarray(self.vectors[index])

    def select(self, indices: Int64Array) -> Self:
        """Return the embeddings at ``indices``, shape (num_selected,)."""
        return replace(self, vectors=self.vectors[indices])

    def concat(self, others: Sequence[Self]) -> Self:
        """Append other embeddings of the same model."""
        return replace(self, vectors=np.concatenate([part.vectors for part in (self, *others)]))

    def content_keys(self) -> Sequence[str]:
        """Hash each embedding."""
        return [hashlib.sha256(vector.tobytes()).hexdigest() for vector in self.vectors]

    def write(self, file: BinaryIO) -> None:
        """Write the shape and the source as a line of JSON, then the raw numbers."""
        header = json.dumps([self.vectors.shape, self.source_type, self.source_schema])
        file.writelines([f"{header}\n".encode(), self.vectors.astype("<f4").tobytes()])

    @classmethod
    def from_buffer(cls, buffer: memoryview) -> Self:
        """Invert :meth:`write`."""
        header, _, data = bytes(buffer).partition(b"\n")
        shape, source_type, source_schema = json.loads(header)
        return cls(np.frombuffer(data, "<f4").reshape(shape), source_type, source_schema)

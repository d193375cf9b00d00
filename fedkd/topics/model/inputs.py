"""Documents as a topic network reads them: sparse bags of words and text embeddings."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor

from fedkd._utils.arrays import FloatArray, IntegerArray
from fedkd.errors import DataError, expected


@dataclass(frozen=True)
class SparseBowBatch:
    """A minibatch of bags of words in coordinate format.

    Attributes:
        row: document of each non-zero, (nnz,) int64.
        word: word of each non-zero, (nnz,) int64.
        count: how often the word occurs there, (nnz,).
        length: words in each document, (documents, 1).
        vocab_size: size of the vocabulary.
    """

    row: Tensor
    word: Tensor
    count: Tensor
    length: Tensor
    vocab_size: int

    @property
    def flat_indices(self) -> Tensor:
        """Positions of the non-zeros in a flattened (documents, words) matrix."""
        return self.row * self.vocab_size + self.word

    def to_dense(self) -> Tensor:
        """Return the counts as a dense (documents, words) tensor."""
        zero = self.count.new_zeros(len(self.length), self.vocab_size)
        return zero.index_put((self.row, self.word), self.count)


@dataclass(frozen=True)
class DocumentInputs:
    """Documents to train a topic network on, or to ask it about.

    Attributes:
        bags: word counts, (documents, words) CSR with sorted columns.
        embeddings: text embeddings, (documents, width), or None for ProdLDA.
    """

    bags: csr_array
    embeddings: FloatArray | None = None

    def __post_init__(self) -> None:
        if self.embeddings is not None and len(self.embeddings) != self.bags.shape[0]:
            raise DataError(
                expected(
                    "vectors", len(self.embeddings), f"be {self.bags.shape[0]}", "one a document"
                )
            )

    def __len__(self) -> int:
        return int(self.bags.shape[0])

    def select(self, indices: IntegerArray) -> DocumentInputs:
        """Return these documents, in this order."""
        return DocumentInputs(
            self.bags[indices], None if self.embeddings is None else self.embeddings[indices]
        )

    def batches(
        self, batch_size: int, dtype: torch.dtype = torch.float32
    ) -> Iterator[tuple[slice, SparseBowBatch, Tensor | None]]:
        """Yield the documents in order, ``batch_size`` at a time: their rows, bags and embeddings."""
        bags, (count, words) = self.bags, self.bags.shape
        row = torch.from_numpy(np.repeat(np.arange(count) % batch_size, np.diff(bags.indptr)))
        word = torch.from_numpy(bags.indices.astype(np.int64))
        value = torch.from_numpy(bags.data).to(dtype)
        length = torch.from_numpy(np.asarray(bags.sum(axis=1))).to(dtype)[:, None]
        for start in range(0, count, batch_size):
            stop = min(start + batch_size, count)
            a, b = int(bags.indptr[start]), int(bags.indptr[stop])
            vectors = None
            if self.embeddings is not None:
                vectors = torch.from_numpy(np.array(self.embeddings[start:stop])).to(dtype)
            batch = SparseBowBatch(row[a:b], word[a:b], value[a:b], length[start:stop], int(words))
            yield slice(start, stop), batch, vectors

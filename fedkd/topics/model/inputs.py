"""Inputs of a topic network: sparse bag-of-words counts and text embeddings."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor

from fedkd._utils.arrays import FloatArray, IntegerArray
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.data.words import Documents
from fedkd.topics.encoder import embed_texts


@dataclass(frozen=True)
class SparseBowBatch:
    """A minibatch of bag-of-words counts in coordinate (COO) format.

    Attributes:
        row: Document index of each nonzero entry, shape (nnz,).
        word: Word index of each nonzero entry, shape (nnz,).
        count: Value of each nonzero entry, shape (nnz,).
        length: Number of tokens in each document, shape (batch_size, 1).
        vocab_size: Vocabulary size.
    """

    row: Tensor
    word: Tensor
    count: Tensor
    length: Tensor
    vocab_size: int


@dataclass(frozen=True)
class DocumentInputs:
    """Documents encoded for training or inference with a topic network.

    Attributes:
        bags: Word counts, CSR matrix with sorted indices, shape (num_docs, vocab_size).
        embeddings: Text embeddings, shape (num_docs, embedding_dim), or None for ProdLDA.
    """

    bags: csr_array
    embeddings: FloatArray | None = None

    @classmethod
    def of(
        cls,
        documents: Documents,
        vocabulary: Vocabulary,
        encoder: str | None,
        cache_dir: Path | None,
    ) -> DocumentInputs:
        """Count the documents' words and, with an ``encoder``, embed their raw texts.

        Args:
            documents: The documents.
            vocabulary: The words to count.
            encoder: The name of the sentence encoder, if the model has one.
            cache_dir: The directory in which embeddings are kept, if any.
        """
        embeddings = embed_texts(encoder, documents.texts, cache_dir) if encoder else None
        return cls(vocabulary.count(documents.words), embeddings)

    def __len__(self) -> int:
        return int(self.bags.shape[0])

    def select(self, indices: IntegerArray) -> DocumentInputs:
        """Return the documents at ``indices``, shape (num_selected,)."""
        return DocumentInputs(
            self.bags[indices], None if self.embeddings is None else self.embeddings[indices]
        )

    def batches(
        self,
        batch_size: int,
        dtype: torch.dtype = torch.float32,
        device: torch.device | str = "cpu",
    ) -> Iterator[tuple[SparseBowBatch, Tensor | None]]:
        """Yield the word counts and embeddings of each consecutive minibatch."""
        bags = self.bags
        count, words = self.bags.shape
        row = torch.from_numpy(np.repeat(np.arange(count) % batch_size, np.diff(bags.indptr)))
        word = torch.from_numpy(bags.indices.astype(np.int64))
        value = torch.from_numpy(bags.data).to(dtype)
        length = torch.from_numpy(np.asarray(bags.sum(axis=1))).to(dtype)[:, None]
        row, word, value, length = (part.to(device) for part in (row, word, value, length))
        for start in range(0, count, batch_size):
            stop = min(start + batch_size, count)
            a = int(bags.indptr[start])
            b = int(bags.indptr[stop])
            vectors = None
            if self.embeddings is not None:
                vectors = torch.from_numpy(np.array(self.embeddings[start:stop])).to(device, dtype)
            batch = SparseBowBatch(row[a:b], word[a:b], value[a:b], length[start:stop], int(words))
            yield batch, vectors

"""Synthetic documents and architectures for topic model tests."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pandas as pd
from scipy.sparse import csr_array
from torch import Tensor

from fedkd.topics.model.inputs import DocumentInputs, SparseBowBatch
from fedkd.topics.model.settings import NetworkSettings, TopicArchitecture

VOCAB_SIZE, EMBEDDING_DIM, NUM_TOPICS = 40, 6, 4


def make_documents(count: int = 90, seed: int = 0, dtype: str = "float32") -> DocumentInputs:
    """Sample 12-word documents from four topics, with embeddings linear in the proportions."""
    rng = np.random.default_rng(seed)
    theta = rng.dirichlet(np.full(NUM_TOPICS, 0.2), count)
    beta = rng.dirichlet(np.full(VOCAB_SIZE, 0.1), NUM_TOPICS)
    counts = np.stack([rng.multinomial(12, p) for p in theta @ beta])
    bags = csr_array(counts.astype(dtype))
    bags.sort_indices()
    return DocumentInputs(
        bags, (theta @ rng.standard_normal((NUM_TOPICS, EMBEDDING_DIM))).astype(dtype)
    )


def make_architecture(inputs: str = "zero-shot", **changes: object) -> TopicArchitecture:
    values = {
        "inputs": inputs,
        "vocab_size": VOCAB_SIZE,
        "num_topics": NUM_TOPICS,
        "embedding_dim": EMBEDDING_DIM,
        "hidden_sizes": (8,),
    }
    return TopicArchitecture(**values | changes)  # type: ignore[arg-type]


def themed_texts(counts: Mapping[str, int], seed: int = 0) -> pd.DataFrame:
    """Return so many texts of each theme, which is their label and the start of all their words."""
    rng = np.random.default_rng(seed)
    labels = [theme for theme, count in counts.items() for _ in range(count)]
    words = ([label + end for end in rng.choice(list("abcdefghij"), 9)] for label in labels)
    return pd.DataFrame({"text": [f"The {' '.join(row)}." for row in words], "label": labels})


def to_dense(bags: SparseBowBatch) -> Tensor:
    """Return the counts as a dense tensor of shape (batch_size, vocab_size)."""
    zero = bags.count.new_zeros(len(bags.length), bags.vocab_size)
    return zero.index_put((bags.row, bags.word), bags.count)


def make_settings(inputs: str = "zero-shot", **changes: Any) -> NetworkSettings:
    """Return the settings of the architecture above, with three epochs."""
    settings = NetworkSettings(inputs, NUM_TOPICS, (8,), 0.2, None, 3, 0, 32, 2e-3)
    return replace(settings, **changes)

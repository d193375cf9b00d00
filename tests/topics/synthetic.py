"""Synthetic documents, architectures and teacher outputs for topic model tests."""

from __future__ import annotations

import numpy as np
from scipy.sparse import csr_array
from torch import Tensor

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.topics.model.inputs import DocumentInputs, SparseBowBatch
from fedkd.topics.model.settings import TopicArchitecture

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


def make_teacher_outputs(
    seed: int, count: int = 60, topics: int = NUM_TOPICS
) -> tuple[Float64Array, Float64Array, Float64Array]:
    """Sample a teacher's posterior means, standard deviations and word distributions."""
    rng = np.random.default_rng(seed)
    mean = rng.standard_normal((count, topics))
    std = rng.uniform(0.2, 1.2, (count, topics))
    return mean, std, softmax(mean) @ rng.dirichlet(np.full(VOCAB_SIZE, 0.1), topics)


def make_sentences(count: int, seed: int = 0) -> list[str]:
    """Return texts of 3 to 12 words about one of three subjects."""
    rng = np.random.default_rng(seed)
    common = ["the", "thing", "that", "came", "in", "a", "box", "on", "monday"]
    subjects = (
        ["awful", "broken", "poor"],
        ["usual", "plain", "fair"],
        ["lovely", "great", "fine"],
    )
    return [
        " ".join([*rng.choice(subjects[rng.integers(3)], 2), *rng.choice(common, length)])
        for length in rng.integers(1, 11, count)
    ]


def to_dense(bags: SparseBowBatch) -> Tensor:
    """Return the counts as a dense tensor of shape (batch_size, vocab_size)."""
    zero = bags.count.new_zeros(len(bags.length), bags.vocab_size)
    return zero.index_put((bags.row, bags.word), bags.count)

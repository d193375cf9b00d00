"""Small documents and answers that several tests share."""

from __future__ import annotations

import numpy as np
from scipy.sparse import csr_array

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.settings import TopicArchitecture

WORDS, WIDTH, TOPICS = 40, 6, 4


def documents(count: int = 90, seed: int = 0, dtype: str = "float32") -> DocumentInputs:
    """Return documents of 12 words drawn from four topics, and text vectors that show them."""
    draw = np.random.default_rng(seed)
    theta = draw.dirichlet(np.full(TOPICS, 0.2), count)
    beta = draw.dirichlet(np.full(WORDS, 0.1), TOPICS)
    counts = np.stack([draw.multinomial(12, p) for p in theta @ beta])
    bags = csr_array(counts.astype(dtype))
    bags.sort_indices()
    return DocumentInputs(bags, (theta @ draw.standard_normal((TOPICS, WIDTH))).astype(dtype))


def shape(inputs: str = "zero-shot", **changes: object) -> TopicArchitecture:
    values = {
        "inputs": inputs,
        "vocab_size": WORDS,
        "num_topics": TOPICS,
        "embedding_dim": WIDTH,
        "hidden_sizes": (8,),
    }
    return TopicArchitecture(**values | changes)  # type: ignore[arg-type]


def answers(
    seed: int, count: int = 60, topics: int = TOPICS
) -> tuple[Float64Array, Float64Array, Float64Array]:
    """Return means and deviations (documents, topics) and word distributions of a teacher."""
    draw = np.random.default_rng(seed)
    mean = draw.standard_normal((count, topics))
    std = draw.uniform(0.2, 1.2, (count, topics))
    return mean, std, softmax(mean) @ draw.dirichlet(np.full(WORDS, 0.1), topics)


def sentences(count: int, seed: int = 0) -> list[str]:
    """Return texts of 3 to 12 words about one of three subjects."""
    draw = np.random.default_rng(seed)
    common = ["the", "thing", "that", "came", "in", "a", "box", "on", "monday"]
    subjects = (
        ["awful", "broken", "poor"],
        ["usual", "plain", "fair"],
        ["lovely", "great", "fine"],
    )
    return [
        " ".join([*draw.choice(subjects[draw.integers(3)], 2), *draw.choice(common, length)])
        for length in draw.integers(1, 11, count)
    ]

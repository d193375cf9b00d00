"""``generated:topics``: a corpus drawn from known topics, with classes."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from functools import cache
from itertools import chain
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.seeds import make_rng
from fedkd.topics.data.documents import TokenizedDocuments

NAME = "generated:topics"
SPLIT_SIZES = {"train": 1400, "val": 300, "test": 300}
MEAN_DOCUMENT_LENGTH = 30
BACKGROUND_WEIGHT = (
    0.15  # mass of each topic on words that all topics share; the rest follows Zipf's law
)
CLASS_TOPIC_ALPHA, OTHER_TOPIC_ALPHA = 1.5, 0.04  # Dirichlet parameters of a document's topics


@dataclass(frozen=True)
class GenerativeModel:
    """What documents are drawn from.

    ``topics`` (topics, words) are distributions, ``concentration`` (classes, topics) the Dirichlet
    parameters of each class.
    """

    vocabulary: tuple[str, ...]
    topics: Float64Array
    concentration: Float64Array
    classes: tuple[str, ...]


def generate_topic_corpus(seed: int = 0) -> tuple[TokenizedDocuments, tuple[str, ...]]:
    """Draw 2,000 documents from ten topics over 220 words; return them and the vocabulary.

    Latent Dirichlet allocation (Blei et al., JMLR 2003) whose Dirichlet depends on the document's
    class: θ ~ Dir(α_class), each word w ~ Σ_k θ_k β_k, about 30 words a document (8 at least).
    Each of five classes leans to two topics. ``topics`` of the result holds β (10, 220).
    """
    themes = _themes()
    draw = make_rng(seed, "topics", 0, "documents")
    splits = tuple(split for split, size in SPLIT_SIZES.items() for _ in range(size))
    labels = draw.integers(len(themes.classes), size=len(splits))
    words = np.array(themes.vocabulary)
    tokens = []
    for label in labels:
        theta = draw.dirichlet(themes.concentration[label])
        length = max(8, int(draw.poisson(MEAN_DOCUMENT_LENGTH)))
        chance = theta @ themes.topics
        tokens.append(tuple(words[draw.choice(len(words), length, p=chance / chance.sum())]))
    origins = tuple((NAME, row) for row in range(1, len(tokens) + 1))
    documents = TokenizedDocuments(
        tuple(tuple(map(str, row)) for row in tokens),
        splits,
        origins,
        labels.astype(np.int64),
        themes.classes,
        topics=themes.topics,
    )
    return documents, themes.vocabulary


@cache
def _themes() -> GenerativeModel:
    text = Path(__file__).with_name("themes.toml").read_text(encoding="utf-8")
    values = tomllib.loads(text)
    themes: dict[str, list[str]] = values["themes"]
    vocabulary = tuple(sorted({*values["common"], *chain.from_iterable(themes.values())}))
    column = {word: index for index, word in enumerate(vocabulary)}
    topics = np.zeros((len(themes), len(vocabulary)))
    for row, words in enumerate(themes.values()):
        topics[row, [column[word] for word in values["common"]]] = BACKGROUND_WEIGHT / len(
            values["common"]
        )
        zipf = 1 / np.arange(2, len(words) + 2)
        topics[row, [column[word] for word in words]] = (1 - BACKGROUND_WEIGHT) * zipf / zipf.sum()
    names = list(themes)
    classes: dict[str, list[str]] = values["classes"]
    concentration = np.full((len(classes), len(names)), OTHER_TOPIC_ALPHA)
    for row, leading in enumerate(classes.values()):
        concentration[row, [names.index(theme) for theme in leading]] = CLASS_TOPIC_ALPHA
    return GenerativeModel(vocabulary, topics, concentration, tuple(classes))

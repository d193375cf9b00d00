"""The synthetic ``generated:topics`` corpus, with known topics and class labels."""

import tomllib
from functools import lru_cache
from itertools import chain
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.seeds import make_rng
from fedkd.data.samples import Samples
from fedkd.topics.data.documents import TopicCorpus, as_preprocessed

NAME = "generated:topics"
NUM_DOCUMENTS = 2000
NUM_TEST = 300
MEAN_DOCUMENT_LENGTH = 30
BACKGROUND_WEIGHT = 0.15  # Mass of each topic on common words. The rest follows Zipf's law.
# The Dirichlet prior of the topic proportions.
CLASS_TOPIC_ALPHA = 1.5
OTHER_TOPIC_ALPHA = 0.04


def generate_topic_corpus(seed: int = 0) -> TopicCorpus:
    """Sample 2,000 documents from 10 topics over 220 words.

    The model is latent Dirichlet allocation (Blei et al., JMLR 2003) with a class-dependent prior:
    θ ~ Dir(α_class) and w ~ Σ_k θ_k β_k. Documents have about 30 words and at least 8. Each of the
    five classes favors two topics.
    """
    *_, classes = _load_model()
    tokens, labels = _sample_documents(seed)
    is_test = np.arange(NUM_DOCUMENTS) >= NUM_DOCUMENTS - NUM_TEST
    return TopicCorpus(Samples.of(as_preprocessed(tokens), labels), classes, is_test)


@lru_cache(maxsize=1)  # Planning and every seed of a run read the same corpus.
def _sample_documents(seed: int) -> tuple[tuple[tuple[str, ...], ...], tuple[int, ...]]:
    """Return the tokens and the class of each document."""
    vocabulary, topics, concentration, classes = _load_model()
    rng = make_rng(seed, "topics", 0, "documents")
    labels = rng.integers(len(classes), size=NUM_DOCUMENTS)
    words = np.array(vocabulary)
    tokens = []
    for label in labels:
        theta = rng.dirichlet(concentration[label])
        length = max(8, int(rng.poisson(MEAN_DOCUMENT_LENGTH)))
        probs = theta @ topics
        sampled = rng.choice(len(words), length, p=probs / probs.sum())
        tokens.append(tuple(words[sampled].tolist()))
    return tuple(tokens), tuple(labels.tolist())


def _load_model() -> tuple[tuple[str, ...], Float64Array, Float64Array, tuple[str, ...]]:
    """Return the vocabulary, the topics β, each class's Dirichlet prior α and the class names."""
    text = Path(__file__).with_name("themes.toml").read_text(encoding="utf-8")
    values = tomllib.loads(text)
    themes: dict[str, list[str]] = values["themes"]
    vocabulary = tuple(sorted({*values["common"], *chain.from_iterable(themes.values())}))
    column = {word: index for index, word in enumerate(vocabulary)}
    topics = np.zeros((len(themes), len(vocabulary)))
    common = [column[word] for word in values["common"]]
    topics[:, common] = BACKGROUND_WEIGHT / len(common)
    for row, words in enumerate(themes.values()):
        zipf = 1 / np.arange(2, len(words) + 2)
        topics[row, [column[word] for word in words]] = (1 - BACKGROUND_WEIGHT) * zipf / zipf.sum()
    names = list(themes)
    classes: dict[str, list[str]] = values["classes"]
    concentration = np.full((len(classes), len(names)), OTHER_TOPIC_ALPHA)
    for row, favored in enumerate(classes.values()):
        concentration[row, [names.index(theme) for theme in favored]] = CLASS_TOPIC_ALPHA
    return vocabulary, topics, concentration, tuple(classes)

"""Infer the topics of raw texts with a saved student."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from textwrap import shorten
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd._utils.files import read_json, read_text_or_none, write_text
from fedkd.data.types.spec import InputSpec
from fedkd.models.determinism import single_thread
from fedkd.models.serialization import METADATA_FILE, README_FILE, staged_model
from fedkd.models.student import find_text_column
from fedkd.text import find_words, sanitize
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.model.files import load_topic_model, save_topic_model
from fedkd.topics.model.inference import (
    TopicModel,
    expected_proportions,
    infer_posterior,
    infer_proportions,
    topic_word_scores,
)
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.lda import LDA
from fedkd.topics.model.text_encoder import TextEncoder, load_text_encoder

TOP_WORDS = 5
SHOWN_TOPICS = 3
MAX_PREVIEW_CHARS = 60
NUM_DRAWS = 100


@dataclass(frozen=True)
class TopicPredictor:
    """A topic model loaded for inference. ``encoder`` is None for bag-of-words models."""

    model: TopicModel
    vocabulary: tuple[str, ...]
    encoder: TextEncoder | None
    text_column: str = "text"
    card: str | None = field(default=None, repr=False)

    def save(self, folder: str | Path) -> None:
        """Save the model and its model card in ``folder``, for ``fedkd.load_student``."""
        with staged_model(Path(folder)) as staging:
            save_topic_model(self.model, staging, self.vocabulary, self.encoder or "")
            if self.card:
                write_text(staging / README_FILE, self.card)

    @property
    def classes_(self) -> AnyArray:
        """The top words of each topic, separated by spaces, shape (num_topics,)."""
        top = top_words(topic_word_scores(self.model), TOP_WORDS)
        return np.array([" ".join(self.vocabulary[word] for word in row) for row in top], object)

    def predict(self, texts: Iterable[Any]) -> AnyArray:
        """Return each text's largest topic, or "" if it has no known word, shape (num_texts,)."""
        proportions = self.predict_proba(texts)
        return np.where(np.isnan(proportions[:, 0]), "", self.classes_[proportions.argmax(axis=1)])

    def predict_proba(self, texts: Iterable[Any]) -> Float64Array:
        """Infer each text's topic proportions independently, shape (num_texts, num_topics).

        A text without a known word gets NaN. Texts are tokenized by :func:`filter_to_vocabulary`.
        Raises ``ModelError`` if the model's sentence encoder is unavailable.
        """
        tokens = filter_to_vocabulary(
            InputSpec(columns=[self.text_column]).read(texts, "inputs"), self.input_vocabulary()
        )
        has_words = np.array([bool(row) for row in tokens], np.bool_)
        proportions = np.full((len(tokens), self.num_topics), np.nan)
        if has_words.any():
            with single_thread():
                proportions[has_words] = self._proportions([" ".join(row) for row in tokens if row])
        return proportions

    def _proportions(self, documents: Sequence[str]) -> Float64Array:
        vectors = None if self.encoder is None else self.encoder.embed(documents)
        inputs = DocumentInputs(Vocabulary(self.vocabulary).to_bow(documents), vectors)
        if isinstance(self.model, LDA):
            return infer_proportions(self.model, inputs)
        return expected_proportions(*infer_posterior(self.model, inputs), self.noise)

    @property
    def num_topics(self) -> int:
        """Number of topics."""
        model = self.model
        return len(model.topics) if isinstance(model, LDA) else model.config.num_topics

    @property
    def noise(self) -> Float64Array:
        """Fixed VAE reparameterization noise, so predictions do not depend on batch position."""
        return np.random.default_rng(0).standard_normal((NUM_DRAWS, self.num_topics))

    def input_vocabulary(self) -> frozenset[str]:
        """Return the words that can affect the model's output."""
        if isinstance(self.model, LDA) or self.encoder is None or self.encoder.lsa is None:
            return frozenset(self.vocabulary)
        vocabulary = () if self.model.config.inputs == "zero-shot" else self.vocabulary
        return frozenset((*vocabulary, *self.encoder.lsa.words))


def load_predictor(folder: Path) -> TopicPredictor:
    """Load a saved topic model and its text encoder."""
    model, vocabulary = load_topic_model(folder)
    metadata = read_json(folder / METADATA_FILE)
    is_bow = isinstance(model, LDA) or model.config.inputs == "bow"
    encoder = None if is_bow else load_text_encoder(folder, metadata)
    card = read_text_or_none(folder / README_FILE)
    return TopicPredictor(model, vocabulary, encoder, find_text_column(folder), card)


def filter_to_vocabulary(texts: Sequence[str], vocabulary: frozenset[str]) -> list[list[str]]:
    """Tokenize each text and drop out-of-vocabulary words.

    A whitespace-separated token is kept if it or its lowercase form is in the vocabulary, which
    supports pretokenized corpora. Other tokens are split further by :func:`find_words`.
    """
    return [
        [word for token in text.split() for word in _split(token, vocabulary)] for text in texts
    ]


def format_predictions(model: TopicPredictor, texts: Sequence[str]) -> list[str]:
    """Format each text's three largest topics for the terminal, numbering topics from 1."""
    lines = []
    topics = model.classes_
    digits = len(str(len(topics)))
    width = max(map(len, topics))
    for proportions, full_text in zip(model.predict_proba(texts), texts, strict=True):
        text = sanitize(shorten(full_text, MAX_PREVIEW_CHARS, placeholder=" …"))
        if np.isnan(proportions).any():
            reason = "no in-vocabulary words"
            lines.append(f"   –  {reason:<{width + digits + 8}}  | {text}")
            continue
        for topic in np.argsort(-proportions, kind="stable")[:SHOWN_TOPICS]:
            words = topics[topic]
            lines.append(
                f"{proportions[topic]:.2f}  topic {topic + 1:<{digits}}  {words:<{width}}  | {text}"
            )
    return lines


def _split(token: str, vocabulary: frozenset[str]) -> list[str]:
    for word in (token, token.lower()):
        if word in vocabulary:
            return [word]
    return [word for word in find_words(token) if word in vocabulary]

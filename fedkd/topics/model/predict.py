"""Topics of raw texts, by a saved student and nothing but its folder."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from textwrap import shorten

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array
from fedkd._utils.files import read_json
from fedkd.models.determinism import single_thread
from fedkd.models.serialization import METADATA_FILE
from fedkd.report.formatting import sanitize
from fedkd.topics.data.corpus import tokenize
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.model.files import load_topic_model
from fedkd.topics.model.inference import expected_proportions, infer_posterior, topic_word_scores
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.text_encoder import TextEncoder, load_text_encoder

TOP_WORDS = 5
SHOWN_TOPICS = 3
MAX_PREVIEW_CHARS = 60
NUM_DRAWS = 100


@dataclass(frozen=True)
class TopicPrediction:
    """The topics of some texts.

    Attributes:
        proportions: expected topic proportions, (texts, topics) float64, rows sum to one; NaN for a text
            without a word that the student knows.
        has_known_words: whether a text holds such a word, (texts,).
        top_words: the first words of each topic.
    """

    proportions: Float64Array
    has_known_words: BoolArray
    top_words: tuple[tuple[str, ...], ...]


@dataclass(frozen=True)
class TopicPredictor:
    """A saved student, loaded; ``encoder`` is None for ProdLDA, which reads no embeddings."""

    network: TopicNetwork
    vocabulary: tuple[str, ...]
    encoder: TextEncoder | None

    def predict(self, texts: Sequence[str]) -> TopicPrediction:
        """Return the topics of raw texts.

        Texts are tokenized as the corpus was, see :func:`filter_to_vocabulary`. The proportions of a text do
        not depend on the texts beside it. Raises :class:`~fedkd.errors.ModelError` where a sentence
        encoder is missing.
        """
        tokens = filter_to_vocabulary(texts, self._readable_words())
        known = np.array([bool(row) for row in tokens], np.bool_)
        shares = np.full((len(texts), self.network.shape.num_topics), np.nan)
        if known.any():
            with single_thread():
                shares[known] = self._proportions([" ".join(row) for row in tokens if row])
        top = top_words(topic_word_scores(self.network), TOP_WORDS)
        words = tuple(tuple(self.vocabulary[word] for word in topic) for topic in top)
        return TopicPrediction(shares, known, words)

    def _proportions(self, documents: Sequence[str]) -> Float64Array:
        vectors = None if self.encoder is None else self.encoder.embed(documents)
        inputs = DocumentInputs(Vocabulary(self.vocabulary).to_bow(documents), vectors)
        # The same draws for every text, so that its answer does not depend on its place.
        noise = np.random.default_rng(0).standard_normal((NUM_DRAWS, self.network.shape.num_topics))
        return expected_proportions(*infer_posterior(self.network, inputs), noise)

    def _readable_words(self) -> frozenset[str]:
        """Return the words that can change what this network answers."""
        if self.encoder is None or self.encoder.lsa is None:
            return frozenset(self.vocabulary)
        vocabulary = () if self.network.shape.inputs == "zero-shot" else self.vocabulary
        return frozenset((*vocabulary, *self.encoder.lsa.words))


def load_predictor(folder: Path) -> TopicPredictor:
    """Load the student in ``folder``.

    Raises :class:`~fedkd.errors.ModelError` where the folder is incomplete.
    """
    network, vocabulary = load_topic_model(folder)
    if network.shape.inputs == "bow":
        return TopicPredictor(network, vocabulary, None)
    encoder = load_text_encoder(folder, read_json(folder / METADATA_FILE))
    return TopicPredictor(network, vocabulary, encoder)


def predict_topics(folder: Path, texts: Sequence[str]) -> TopicPrediction:
    """Return the topics of raw texts by the student in ``folder``, see :class:`TopicPredictor`."""
    return load_predictor(folder).predict(texts)


def filter_to_vocabulary(texts: Sequence[str], vocabulary: frozenset[str]) -> list[list[str]]:
    """Return each text's known words in their order; the others are left out.

    What stands between blanks is taken as it is, or in lower case, where that is a known word, as
    in a corpus that came tokenized. Anything else is tokenized as raw sources are: lower case,
    accents stripped, runs of letters. For their vocabulary both are the same.
    """
    return [[word for part in text.split() for word in _split(part, vocabulary)] for text in texts]


def format_predictions(prediction: TopicPrediction, texts: Sequence[str]) -> list[str]:
    """Return the lines ``share  topic k  first words  | text``, three topics for each text.

    Topics are numbered from 1, as in the report.
    """
    lines = []
    digits = len(str(len(prediction.top_words)))
    width = max(len(" ".join(words)) for words in prediction.top_words)
    for shares, known, text in zip(
        prediction.proportions, prediction.has_known_words, texts, strict=True
    ):
        shown = sanitize(shorten(text, MAX_PREVIEW_CHARS, placeholder=" …"))
        if not known:
            reason = "no word that the student knows"
            lines.append(f"   –  {reason:<{width + digits + 8}}  | {shown}")
            continue
        for topic in np.argsort(-shares, kind="stable")[:SHOWN_TOPICS]:
            words = " ".join(prediction.top_words[topic])
            lines.append(
                f"{shares[topic]:.2f}  topic {topic + 1:<{digits}}  {words:<{width}}  | {shown}"
            )
    return lines


def _split(part: str, vocabulary: frozenset[str]) -> list[str]:
    for word in (part, part.lower()):
        if word in vocabulary:
            return [word]
    return [word for word in tokenize(part) if word in vocabulary]

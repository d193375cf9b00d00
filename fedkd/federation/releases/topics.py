"""Releases of a topic modeling client. No privacy mechanism covers a topic model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar
from unicodedata import category

import numpy as np

from fedkd._utils.arrays import GenericArray
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.topic_encoding import TOP_WORDS, unpack_words
from fedkd.federation.releases.base import (
    FLOATS,
    WITHOUT_MECHANISM,
    ArrayRelease,
    Arrays,
    ArraySpec,
)
from fedkd.topics.config import MAX_VOCAB_SIZE

MAX_CHARS = 1_000
# Honest clients stay below these limits, which keep exp() of malicious values finite.
MAX_LOG_VARIANCE = 30.0
MAX_RANGE = 100.0
_SIMPLEX_TOLERANCE = dict.fromkeys(FLOATS, 2e-2)  # for sums of thousands of float16 values
_POSTERIOR = {
    "mean": ArraySpec(("float16",), ("num_rows", "num_topics")),
    "log_variance": ArraySpec(("float16",), ("num_rows", "num_topics")),
}
_DENSE_WORDS = {"words": ArraySpec(("float16",), ("num_rows", "vocab_size"), is_distribution=True)}
_TOP_K_WORDS = {
    "ids": ArraySpec(("uint16",), ("num_rows", "top_k")),
    "codes": ArraySpec(("uint8",), ("num_rows", "top_k")),
    "range": ArraySpec(("float16",), ("num_rows",)),
}


class WordCounts(ArrayRelease):
    """Newline-separated UTF-8 words, and the number of private documents that contain each.

    Every client lists other words, so the counts are not additive.
    """

    kind = "word_counts"
    reveals = "words from private documents with their document frequencies"
    protected_by = WITHOUT_MECHANISM
    min_size = 0
    max_sizes: ClassVar[Mapping[str, int]] = {"num_words": 2_000_000, "num_bytes": 24_000_000}
    specs: Mapping[str, ArraySpec] = {
        "frequencies": ArraySpec(("uint32",), ("num_words",)),
        "words": ArraySpec(("uint8",), ("num_bytes",)),
    }

    def check_values(self, arrays: Arrays) -> None:
        """Raise ``ReleaseError`` unless words are distinct, well-formed and occur at least once."""
        counts = arrays["frequencies"]
        try:
            words = unpack_words(arrays["words"])
        except UnicodeDecodeError as error:
            message = "$key is not valid UTF-8."
            raise ReleaseError(message, key="words", code="bad_encoding") from error
        if len(words) != len(counts) or len(set(words)) != len(words):
            raise ReleaseError(f"$key must list {len(counts)} distinct words.", key="words")
        if not all(map(_is_valid_word, words)):
            raise ReleaseError(
                f"Words must have 1 to {MAX_CHARS} characters and no whitespace or control "
                "characters.",
                key="words",
                code="malformed_word",
            )
        if not counts.all():
            raise ReleaseError("All word $key must be at least 1.", key="frequencies")


class TopicSummary(ArrayRelease):
    """The mean word distribution, the mean topic proportions and each topic's top word indices."""

    kind = "topic_summary"
    reveals = "top words, topic proportions and mean word distribution on public documents"
    protected_by = WITHOUT_MECHANISM
    simplex_tolerance = _SIMPLEX_TOLERANCE
    specs: Mapping[str, ArraySpec] = {
        "background": ArraySpec(("float32",), ("vocab_size",), is_distribution=True),
        "mass": ArraySpec(("float32",), ("num_topics",), is_distribution=True),
        "top_words": ArraySpec(("uint16",), ("num_topics", TOP_WORDS)),
    }

    def check_values(self, arrays: Arrays) -> None:
        """Raise ``ReleaseError`` for invalid distributions, and unknown or repeated top words."""
        super().check_values(arrays)
        top_words = np.asarray(arrays["top_words"], np.int64)
        _check_magnitude("top_words", top_words, self.sizes.get("vocab_size", MAX_VOCAB_SIZE) - 1)
        if (np.diff(np.sort(top_words, axis=1), axis=1) == 0).any():
            message = "A row of $key repeats a word."
            raise ReleaseError(message, key="top_words", code="duplicate_word")


class TopicOutputs(ArrayRelease):
    """Each document's topic posterior and its word distribution, dense or as the top k words.

    :mod:`fedkd.federation.protocol.topic_encoding` describes the top-k encoding.
    """

    kind = "topics"
    content = "probabilities"
    reveals = "topic proportions and word distributions of public documents"
    protected_by = WITHOUT_MECHANISM
    simplex_tolerance = _SIMPLEX_TOLERANCE
    specs: Mapping[str, ArraySpec] = _POSTERIOR | _DENSE_WORDS

    @classmethod
    def of(cls, vocab_size: int, num_topics: int, top_k: int | None) -> TopicOutputs:
        """Return the declaration for one model, which sends all words if ``top_k`` is None."""
        declared = cls(vocab_size=vocab_size, num_topics=num_topics)
        if top_k is not None:
            declared.sizes["top_k"] = min(top_k, vocab_size)
            declared.specs = _POSTERIOR | _TOP_K_WORDS
        return declared

    def layout(self, sent: Arrays) -> Mapping[str, ArraySpec]:
        """Return the arrays of the model's encoding. If the model is unknown, either is valid."""
        if "vocab_size" not in self.sizes and "ids" in sent:
            return _POSTERIOR | _TOP_K_WORDS
        return self.specs

    def check_values(self, arrays: Arrays) -> None:
        """Raise ``ReleaseError`` for values that cannot be decoded to finite distributions."""
        super().check_values(arrays)
        _check_magnitude("log_variance", arrays["log_variance"], MAX_LOG_VARIANCE)
        if "ids" not in arrays:
            return
        ids = np.asarray(arrays["ids"], np.int64)
        if not (np.diff(ids, axis=1) > 0).all():
            message = "The word $key of each document must be strictly increasing."
            raise ReleaseError(message, key="ids")
        _check_magnitude("ids", ids, self.sizes.get("vocab_size", MAX_VOCAB_SIZE) - 1)
        if float(np.asarray(arrays["range"], np.float64).min()) <= 0:
            raise ReleaseError("The quantization $key must be positive.", key="range")
        _check_magnitude("range", arrays["range"], MAX_RANGE)


def _is_valid_word(word: str) -> bool:
    is_token = word.split() == [word]
    return is_token and len(word) <= MAX_CHARS and all(category(c) != "Cc" for c in word)


def _check_magnitude(name: str, array: GenericArray, limit: float) -> None:
    largest = float(np.abs(np.asarray(array, np.float64)).max())
    if largest > limit:
        raise ReleaseError(
            f"$key must not exceed {limit:g} in magnitude, got $value.", key=name, value=largest
        )

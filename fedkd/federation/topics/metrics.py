"""Server-side validation of messages from topic modeling clients.

Every check raises :class:`~fedkd.errors.ReleaseError` on invalid input.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from unicodedata import category

import numpy as np

from fedkd._utils.arrays import GenericArray
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.release import Release, RowRange, check_header
from fedkd.federation.topics.vocabulary import TOP_WORDS, unpack_words

SIMPLEX_TOLERANCE = 2e-2  # Rounding error of a sum of thousands of float16 values.
MAX_CHARS = 1_000
MAX_TOPICS = 2_000
# Honest clients stay below these limits, which keep exp() of malicious values finite.
MAX_LOG_VARIANCE, MAX_RANGE = 30.0, 100.0
TRAINING_COUNTS = ("num_samples", "num_topics", "vocab_size", "num_empty_docs")


@dataclass(frozen=True)
class ExpectedRelease:
    """Identifiers and dimensions that a client's predictions must match.

    Attributes:
        transfer_id: Hash of the public documents.
        label_id: Hash of the vocabulary.
        vocab_size: Vocabulary size.
        num_topics: Number of topics in the client's model.
        top_k: Number of words sent per document, or None for all.
    """

    transfer_id: str
    label_id: str
    vocab_size: int
    num_topics: int
    top_k: int | None

    def row_bytes(self) -> int:
        """Return the size in bytes of the encoded prediction for one document."""
        words = (
            2 * self.vocab_size if self.top_k is None else 3 * min(self.top_k, self.vocab_size) + 2
        )
        return 4 * self.num_topics + words


def check_word_counts(release: Release, transfer_id: str, label_id: str) -> None:
    """Check that a client sent distinct, well-formed words with positive document frequencies."""
    check_header(
        release,
        kind="statistic",
        transfer_id=transfer_id,
        label_id=label_id,
        row_range=(0, 0),
        arrays={"words", "frequencies"},
    )
    packed, counts = release.arrays["words"], release.arrays["frequencies"]
    _check_array("frequencies", counts, "uint32", (counts.size,))
    _check_array("words", packed, "uint8", (packed.size,))
    try:
        words = unpack_words(packed)
    except UnicodeDecodeError as error:
        raise ReleaseError("$key is not valid UTF-8.", key="words", code="bad_encoding") from error
    if len(words) != len(counts) or len(set(words)) != len(words):
        raise ReleaseError(f"$key must list {len(counts)} distinct words.", key="words")
    if not all(map(_is_valid_word, words)):
        raise ReleaseError(
            f"Words must have 1 to {MAX_CHARS} characters and no whitespace or control characters.",
            key="words",
            code="malformed_word",
        )
    if len(counts) and int(counts.min()) < 1:
        raise ReleaseError("All word $key must be at least 1.", key="frequencies")


def check_summary(release: Release, spec: ExpectedRelease, num_documents: int) -> None:
    """Validate a client's mean word distribution, mean topic proportions and top words."""
    check_header(
        release,
        kind="statistic",
        transfer_id=spec.transfer_id,
        label_id=spec.label_id,
        row_range=(0, num_documents),
        arrays={"background", "top_words", "mass"},
    )
    top_words = release.arrays["top_words"]
    _check_array("background", release.arrays["background"], "float32", (spec.vocab_size,))
    _check_array("mass", release.arrays["mass"], "float32", (spec.num_topics,))
    _check_array("top_words", top_words, "uint16", (spec.num_topics, TOP_WORDS))
    for name in ("background", "mass"):
        _check_simplex(name, release.arrays[name])
    _check_magnitude("top_words", top_words, spec.vocab_size - 1)
    if (np.diff(np.sort(np.asarray(top_words, np.int64), axis=1), axis=1) == 0).any():
        raise ReleaseError("A row of $key repeats a word.", key="top_words", code="duplicate_word")


def check_predictions(release: Release, spec: ExpectedRelease, row_range: RowRange) -> None:
    """Validate the posteriors and word distributions for one chunk of public documents."""
    encoding = {"words"} if spec.top_k is None else {"ids", "codes", "range"}
    check_header(
        release,
        kind="topics",
        transfer_id=spec.transfer_id,
        label_id=spec.label_id,
        row_range=row_range,
        arrays={"mean", "log_variance"} | encoding,
    )
    arrays, count = release.arrays, row_range[1] - row_range[0]
    for name in ("mean", "log_variance"):
        _check_array(name, arrays[name], "float16", (count, spec.num_topics))
    _check_magnitude("log_variance", arrays["log_variance"], MAX_LOG_VARIANCE)
    if spec.top_k is None:
        _check_array("words", arrays["words"], "float16", (count, spec.vocab_size))
        _check_simplex("words", arrays["words"])
        return
    top_k = min(spec.top_k, spec.vocab_size)
    _check_array("ids", arrays["ids"], "uint16", (count, top_k))
    _check_array("codes", arrays["codes"], "uint8", (count, top_k))
    _check_array("range", arrays["range"], "float16", (count,))
    ids = np.asarray(arrays["ids"], np.int64)
    if not (np.diff(ids, axis=1) > 0).all():
        raise ReleaseError("The word $key of each document must be strictly increasing.", key="ids")
    _check_magnitude("ids", ids, spec.vocab_size - 1)
    if float(np.asarray(arrays["range"], np.float64).min()) <= 0:
        raise ReleaseError("The quantization $key must be positive.", key="range")
    _check_magnitude("range", arrays["range"], MAX_RANGE)


def check_training_metrics(metrics: Mapping[str, float], vocab_size: int) -> None:
    """Validate the metrics that a client reports after training.

    ``num_topics`` is bounded because it determines the size limit of the client's later replies.
    """
    _check_finite(metrics)
    for name in TRAINING_COUNTS:
        value = metrics.get(name)
        if value is None or value != int(value) or value < 0:
            raise ReleaseError("$key must be an integer >= 0, got $value.", key=name, value=value)
    topics, limit = int(metrics["num_topics"]), min(vocab_size, MAX_TOPICS)
    if not 2 <= topics <= limit:
        raise ReleaseError(
            f"$key must be from 2 to {limit}, got $value.", key="num_topics", value=topics
        )


def check_evaluation_metrics(metrics: Mapping[str, float]) -> None:
    """Check that a client's test metrics are finite and imply a finite perplexity."""
    _check_finite(metrics)
    for prefix in ("", "local_"):
        total, words = metrics.get(f"{prefix}log_likelihood"), metrics.get(f"{prefix}num_tokens")
        if total is None and words is None:
            continue
        if total is None or words is None or words < 0 or not -MAX_RANGE * words <= total <= 0:
            raise ReleaseError(
                f"$key divided by the token count must be in [-{MAX_RANGE:g}, 0], got $value.",
                key=f"{prefix}log_likelihood",
                value=(total, words),
            )


def _is_valid_word(word: str) -> bool:
    is_token = word.split() == [word]
    return is_token and len(word) <= MAX_CHARS and all(category(c) != "Cc" for c in word)


def _check_finite(metrics: Mapping[str, float]) -> None:
    if names := sorted(name for name, value in metrics.items() if not math.isfinite(value)):
        raise ReleaseError("The metrics $value are NaN or infinite.", key="metrics", value=names)


def _check_magnitude(name: str, array: GenericArray, limit: float) -> None:
    largest = float(np.abs(np.asarray(array, np.float64)).max())
    if largest > limit:
        raise ReleaseError(
            f"$key must not exceed {limit:g} in magnitude, got $value.", key=name, value=largest
        )


def _check_array(name: str, array: GenericArray, dtype: str, shape: tuple[int, ...]) -> None:
    if (actual := (array.dtype.name, array.shape)) != (dtype, shape):
        raise ReleaseError(f"$key must be {dtype} {shape}, got $value.", key=name, value=actual)
    if array.dtype.kind == "f" and not np.isfinite(np.asarray(array, np.float64)).all():
        raise ReleaseError("$key contains NaN or infinite values.", key=name)


def _check_simplex(name: str, array: GenericArray) -> None:
    values = np.asarray(array, np.float64)
    deviation = float(np.abs(values.sum(axis=-1) - 1).max()) if values.size else 0.0
    if values.size and (float(values.min()) < 0 or deviation > SIMPLEX_TOLERANCE):
        raise ReleaseError("Probabilities in $key must be non-negative and sum to 1.", key=name)

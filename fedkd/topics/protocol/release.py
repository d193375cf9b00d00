"""What a client with a topic model may send, and the server's check of it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from unicodedata import category

import numpy as np

from fedkd._utils.arrays import GenericArray
from fedkd.errors import rejected
from fedkd.protocol.release import Release, RowRange, check_header
from fedkd.topics.protocol.vocabulary import TOP_WORDS, unpack_words

SIMPLEX_TOLERANCE = 2e-2  # a sum of thousands of float16 is off by as much
WORD_COUNTS = {"words", "frequencies"}
MAX_CHARS = 1_000
MAX_TOPICS = 2_000
# What an honest client sends stays below both: they keep exp() of a hostile one finite.
MAX_LOG_VARIANCE, MAX_RANGE = 30.0, 100.0
TRAINING_COUNTS = ("num_samples", "num_topics", "vocab_size", "num_empty_docs")


@dataclass(frozen=True)
class ExpectedRelease:
    """What the server knows of a release before it comes.

    Attributes:
        transfer_id: fingerprint of the public documents.
        label_id: fingerprint of the vocabulary.
        vocab_size: size of the vocabulary.
        num_topics: topics of the client's model.
        top_k: words sent of each distribution, None for all.
    """

    transfer_id: str
    label_id: str
    vocab_size: int
    num_topics: int
    top_k: int | None

    def row_bytes(self) -> int:
        """Return the most bytes of one document's answer."""
        words = (
            2 * self.vocab_size if self.top_k is None else 3 * min(self.top_k, self.vocab_size) + 2
        )
        return 4 * self.num_topics + words


def check_word_counts(release: Release, transfer_id: str, label_id: str) -> None:
    """Check the words of a client with their document counts.

    Raises :class:`~fedkd.errors.ReleaseError` unless they are different words, each with a count of
    at least 1.
    """
    check_header(
        release,
        kind="statistic",
        transfer_id=transfer_id,
        label_id=label_id,
        row_range=(0, 0),
        arrays=WORD_COUNTS,
    )
    packed, counts = release.arrays["words"], release.arrays["frequencies"]
    _check_array("frequencies", counts, "uint32", (counts.size,))
    _check_array("words", packed, "uint8", (packed.size,))
    try:
        words = unpack_words(packed)
    except UnicodeDecodeError as error:
        raise rejected("words", "bytes", "be UTF-8") from error
    if len(words) != len(counts) or len(set(words)) != len(words):
        raise rejected("words", len(words), f"be {len(counts)} different ones")
    malformed = sum(not _is_plain(word) for word in words)
    if malformed:
        subject = "words with blanks or control characters, empty or too long"
        raise rejected(subject, malformed, "be 0")
    if len(counts) and int(counts.min()) < 1:
        raise rejected("smallest count", int(counts.min()), "be >= 1")


def check_summary(release: Release, expected_release: ExpectedRelease, num_documents: int) -> None:
    """Check what a client says of its topics over all public documents.

    ``background`` (words,) float32, the mean word distribution, and ``mass`` (topics,) float32, the
    mean topic proportions, on the simplex; ``top_words`` (topics, 10) uint16, different words of
    the vocabulary. Raises :class:`~fedkd.errors.ReleaseError` with the reason.
    """
    check_header(
        release,
        kind="statistic",
        transfer_id=expected_release.transfer_id,
        label_id=expected_release.label_id,
        row_range=(0, num_documents),
        arrays={"background", "top_words", "mass"},
    )
    top_words = release.arrays["top_words"]
    _check_array(
        "background", release.arrays["background"], "float32", (expected_release.vocab_size,)
    )
    _check_array("mass", release.arrays["mass"], "float32", (expected_release.num_topics,))
    _check_array("top_words", top_words, "uint16", (expected_release.num_topics, TOP_WORDS))
    for name in ("background", "mass"):
        _check_simplex(name, release.arrays[name])
    if int(top_words.max()) >= expected_release.vocab_size:
        raise rejected("top_words", int(top_words.max()), f"be below {expected_release.vocab_size}")
    if (np.diff(np.sort(np.asarray(top_words, np.int64), axis=1), axis=1) == 0).any():
        raise rejected("top_words", "a word twice", "differ in a topic")


def check_predictions(
    release: Release, expected_release: ExpectedRelease, row_range: RowRange
) -> None:
    """Check posteriors and word distributions of a block of public documents.

    ``mean`` and ``log_variance`` (rows, topics) float16; ``words`` (rows, words) float16 on the
    simplex, or ``ids`` uint16 and ``codes`` uint8 (rows, keep) with ``range`` (rows,) float16 > 0.
    Raises :class:`~fedkd.errors.ReleaseError` with the reason.
    """
    encoding = {"words"} if expected_release.top_k is None else {"ids", "codes", "range"}
    check_header(
        release,
        kind="topics",
        transfer_id=expected_release.transfer_id,
        label_id=expected_release.label_id,
        row_range=row_range,
        arrays={"mean", "log_variance"} | encoding,
    )
    arrays, count = release.arrays, row_range[1] - row_range[0]
    for name in ("mean", "log_variance"):
        _check_array(name, arrays[name], "float16", (count, expected_release.num_topics))
    _check_size("log_variance", arrays["log_variance"], MAX_LOG_VARIANCE)
    if expected_release.top_k is None:
        _check_array("words", arrays["words"], "float16", (count, expected_release.vocab_size))
        _check_simplex("words", arrays["words"])
        return
    keep = min(expected_release.top_k, expected_release.vocab_size)
    _check_array("ids", arrays["ids"], "uint16", (count, keep))
    _check_array("codes", arrays["codes"], "uint8", (count, keep))
    _check_array("range", arrays["range"], "float16", (count,))
    ids = np.asarray(arrays["ids"], np.int64)
    if not (np.diff(ids, axis=1) > 0).all() or int(ids.max()) >= expected_release.vocab_size:
        raise rejected(
            "ids", "word numbers", f"rise in each row and be below {expected_release.vocab_size}"
        )
    if float(np.asarray(arrays["range"], np.float64).min()) <= 0:
        raise rejected("range", "values", "be > 0")
    _check_size("range", arrays["range"], MAX_RANGE)


def check_training_metrics(metrics: Mapping[str, float], vocab_size: int) -> None:
    """Check what a client says of the model it trained on a vocabulary of so many words.

    Raises :class:`~fedkd.errors.ReleaseError` unless the figures are finite, the counts are whole,
    and the topics are between 2 and the words, at most 2,000: the answers expected of it are as
    large as that.
    """
    _check_figures_finite(metrics)
    for name in TRAINING_COUNTS:
        value = metrics.get(name)
        if value is None or value != int(value) or value < 0:
            raise rejected(name, value, "be a whole number")
    topics, most = int(metrics["num_topics"]), min(vocab_size, MAX_TOPICS)
    if not 2 <= topics <= most:
        raise rejected("num_topics", topics, f"lie in 2..{most}")


def check_evaluation_metrics(metrics: Mapping[str, float]) -> None:
    """Check what a client says of its model on held-out documents and of its answer's error.

    Raises :class:`~fedkd.errors.ReleaseError` unless the figures are finite, and every
    log-likelihood is at most 0 and comes with the number of words that it is of, at a perplexity
    that is a number.
    """
    _check_figures_finite(metrics)
    for prefix in ("", "local_"):
        total, words = metrics.get(f"{prefix}log_likelihood"), metrics.get(f"{prefix}num_tokens")
        if total is None and words is None:
            continue
        if total is None or words is None or words < 0 or not -MAX_RANGE * words <= total <= 0:
            raise rejected(
                f"{prefix}log_likelihood, {prefix}num_tokens",
                (total, words),
                f"be at most 0 and at least -{MAX_RANGE:g} a word",
            )


def _is_plain(word: str) -> bool:
    """Whether a word is one run of at most 1,000 letters without control characters."""
    one_run = word.split() == [word]
    return one_run and len(word) <= MAX_CHARS and all(category(c) != "Cc" for c in word)


def _check_figures_finite(metrics: Mapping[str, float]) -> None:
    wrong = sorted(name for name, value in metrics.items() if not math.isfinite(value))
    if wrong:
        raise rejected("metrics", wrong, "be finite")


def _check_size(name: str, array: GenericArray, most: float) -> None:
    largest = float(np.abs(np.asarray(array, np.float64)).max())
    if largest > most:
        raise rejected(f"largest {name}", largest, f"be at most {most:g}")


def _check_array(name: str, array: GenericArray, dtype: str, shape: tuple[int, ...]) -> None:
    if (array.dtype.name, array.shape) != (dtype, shape):
        raise rejected(name, (array.dtype.name, array.shape), f"be {dtype} {shape}")
    if array.dtype.kind == "f" and not np.isfinite(np.asarray(array, np.float64)).all():
        raise rejected(name, "non-finite values", "be finite")


def _check_simplex(name: str, array: GenericArray) -> None:
    values = np.asarray(array, np.float64)
    off = float(np.abs(values.sum(axis=-1) - 1).max()) if values.size else 0.0
    if values.size and (float(values.min()) < 0 or off > SIMPLEX_TOLERANCE):
        raise rejected(name, off, f"lie on the simplex within {SIMPLEX_TOLERANCE}")

"""Word distributions and topics in few bytes.

Of a document's word distribution the words that set it apart are sent, and the rest comes from a
common background, the mean distribution of the client.
"""

from __future__ import annotations

import base64
import binascii
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import (
    Float16Array,
    Float32Array,
    Float64Array,
    FloatArray,
    UInt8Array,
    UInt16Array,
)
from fedkd.errors import ScenarioError, expected, rejected

MAX_VOCAB_SIZE = 65_535
QUANTIZATION_LEVELS = 255
EPS = 1e-12


@dataclass(frozen=True)
class TopWords:
    """The ``keep`` words of each document whose probability differs most from the background.

    Attributes:
        ids: their numbers, (documents, keep) uint16, ascending.
        codes: log(q / background) of each, in 255 levels between −range and +range, (documents,
            keep) uint8.
        range: largest |log(q / background)| of each document, (documents,) float16.
    """

    ids: UInt16Array
    codes: UInt8Array
    range: Float16Array


def mean_distribution(words: FloatArray) -> Float32Array:
    """Return the background (words,) float32, the mean of ``words`` (documents, words)."""
    background: Float32Array = np.asarray(words, np.float64).mean(axis=0).astype(np.float32)
    return background


def encode_top_k(words: FloatArray, background: Float32Array, top_k: int) -> TopWords:
    """Return the ``top_k`` words with the largest |q − background| of each document.

    ``words`` q (documents, words) are distributions. Raises :class:`ScenarioError` for a vocabulary
    beyond 65,535 words.
    """
    if words.shape[1] > MAX_VOCAB_SIZE:
        remedy = "topics.vocabulary.max_size = 20000, or topics.upload.encoding = 'dense'"
        raise ScenarioError(
            expected("words", words.shape[1], f"be at most {MAX_VOCAB_SIZE}", remedy)
        )
    top_k = min(top_k, words.shape[1])
    difference = np.abs(words - background)
    ids = np.sort(np.argpartition(-difference, top_k - 1, axis=1)[:, :top_k], axis=1)
    near = np.maximum(background.astype(np.float64), EPS)[ids]
    ratio = np.log(np.maximum(np.take_along_axis(words, ids, axis=1), EPS) / near)
    largest = np.maximum(np.abs(ratio).max(axis=1), 1e-3).astype(np.float16)
    scaled = np.clip(ratio / largest.astype(np.float64)[:, None], -1, 1)
    codes = np.rint((scaled + 1) * (QUANTIZATION_LEVELS / 2))
    return TopWords(ids.astype(np.uint16), codes.astype(np.uint8), largest)


def decode_top_k(top: TopWords, background: Float32Array) -> Float32Array:
    """Return word distributions (documents, words) float32.

    Words that were not sent share what is left in the proportions of the background.
    """
    ids = top.ids.astype(np.int64)
    near = np.maximum(background.astype(np.float64), EPS)[ids]
    probs = near * np.exp(
        (top.codes / (QUANTIZATION_LEVELS / 2) - 1) * top.range.astype(np.float64)[:, None]
    )
    probs[background[ids] <= 0] = 0  # words that the client never saw have no mass at all
    probs /= np.maximum(probs.sum(axis=1, keepdims=True), 1)
    rest = 1 - probs.sum(axis=1, keepdims=True)
    others = background.sum(dtype=np.float64) - near.sum(axis=1, keepdims=True)
    words: Float64Array = background[None, :] * (rest / np.maximum(others, EPS))
    np.put_along_axis(words, ids, probs, axis=1)
    words /= np.maximum(words.sum(axis=1, keepdims=True), 1e-300)
    return words.astype(np.float32)


def compression_error(words: FloatArray, decoded: FloatArray) -> dict[str, float]:
    """Return what encoding costs a document: total variation (mean, largest) and mean KL in nats.

    Both arguments are word distributions (documents, words).
    """
    exact = np.asarray(words, np.float64)
    variation = 0.5 * np.abs(exact - decoded).sum(axis=1)
    logs = np.log(np.maximum(exact, EPS)) - np.log(np.maximum(decoded, EPS))
    return {
        "total_variation": float(variation.mean()),
        "max_total_variation": float(variation.max()),
        "kl": float((exact * logs).sum(axis=1).mean()),
    }


def encode_beta(beta: FloatArray) -> str:
    """Return topic-word weights (topics, words) as text, float16 in base64."""
    return base64.b64encode(beta.astype(np.float16).tobytes()).decode()


def decode_beta(text: str, vocab_size: int) -> Float16Array:
    """Return the topic-word weights (topics, words) of :func:`encode_beta`.

    Raises :class:`~fedkd.errors.ReleaseError` for anything else.
    """
    try:
        data = base64.b64decode(text, validate=True)
        beta = np.frombuffer(data, np.float16).reshape(-1, vocab_size)
    except (binascii.Error, ValueError) as error:
        raise rejected("beta", "bytes", f"be rows of {vocab_size} numbers") from error
    if not np.isfinite(beta).all():
        raise rejected("beta", "values", "be finite")
    return beta

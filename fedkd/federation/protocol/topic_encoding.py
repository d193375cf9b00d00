"""Encoding of word lists and word distributions.

Top-k encoding sends only the words whose probability differs most from the background, which is the
client's mean word distribution. The other words are reconstructed from the background.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from fedkd._utils.arrays import (
    AnyArray,
    Float32Array,
    Float64Array,
    FloatArray,
    GenericArray,
    UInt8Array,
)

QUANTIZATION_LEVELS = 255
EPS = 1e-12
SEPARATOR = b"\n"
TOP_WORDS = 10  # Number of words that a client sends to describe each topic.


def mean_distribution(words: FloatArray) -> Float32Array:
    """Return the mean (background) word distribution of the documents, shape (vocab_size,)."""
    background: Float32Array = np.asarray(words, np.float64).mean(axis=0).astype(np.float32)
    return background


def encode_top_k(words: FloatArray, background: Float32Array, top_k: int) -> dict[str, AnyArray]:
    """Encode each document's ``top_k`` word probabilities that differ most from the corpus mean.

    Returns:
        The ascending word ``ids`` and their ``codes``, both of shape (num_docs, top_k), and each
        document's ``range``. A code is log(words / background) quantized to 8 bits over ±``range``.
    """
    top_k = min(top_k, words.shape[1])
    difference = np.abs(words - background)
    ids = np.sort(np.argpartition(-difference, top_k - 1, axis=1)[:, :top_k], axis=1)
    base_probs = np.maximum(background.astype(np.float64), EPS)[ids]
    ratio = np.log(np.maximum(np.take_along_axis(words, ids, axis=1), EPS) / base_probs)
    largest = np.maximum(np.abs(ratio).max(axis=1), 1e-3).astype(np.float16)
    scaled = np.clip(ratio / largest.astype(np.float64)[:, None], -1, 1)
    codes = np.rint((scaled + 1) * (QUANTIZATION_LEVELS / 2))
    return {"ids": ids.astype(np.uint16), "codes": codes.astype(np.uint8), "range": largest}


def decode_top_k(top: Mapping[str, AnyArray], background: Float32Array) -> Float32Array:
    """Reconstruct word distributions, shape (num_docs, vocab_size), from their top-k words.

    The remaining mass is spread over the omitted words in proportion to the background.
    """
    ids = top["ids"].astype(np.int64)
    base_probs = np.maximum(background.astype(np.float64), EPS)[ids]
    probs = base_probs * np.exp(
        (top["codes"] / (QUANTIZATION_LEVELS / 2) - 1) * top["range"].astype(np.float64)[:, None]
    )
    probs[background[ids] <= 0] = 0  # Words that the client never saw keep zero probability.
    probs /= np.maximum(probs.sum(axis=1, keepdims=True), 1)
    remaining = 1 - probs.sum(axis=1, keepdims=True)
    omitted = background.sum(dtype=np.float64) - base_probs.sum(axis=1, keepdims=True)
    words: Float64Array = background[None, :] * (remaining / np.maximum(omitted, EPS))
    np.put_along_axis(words, ids, probs, axis=1)
    words /= np.maximum(words.sum(axis=1, keepdims=True), 1e-300)
    return words.astype(np.float32)


def pack_words(words: Sequence[str]) -> UInt8Array:
    """Encode words as newline-separated UTF-8 bytes."""
    return np.frombuffer(SEPARATOR.join(w.encode() for w in words), np.uint8)


def unpack_words(packed: GenericArray) -> list[str]:
    """Decode the output of :func:`pack_words`. Raises ``UnicodeDecodeError`` for invalid UTF-8.

    Args:
        packed: UTF-8 bytes of the words and their separators, shape (num_bytes,).
    """
    data = np.asarray(packed, np.uint8).tobytes()
    return [word.decode() for word in data.split(SEPARATOR)] if data else []

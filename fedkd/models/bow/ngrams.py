"""Hashed counts of tokens, word prefixes and bigrams, in Python and as an ONNX graph."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import compress, pairwise, repeat
from pathlib import Path
from typing import Any

import numpy as np
import regex
import scipy

from fedkd._utils.arrays import Float32Array, Int32Array, Int64Array
from fedkd._utils.cache.memory import SizedCache
from fedkd._utils.imports import import_optional
from fedkd._utils.text import TOKEN, tokenize
from fedkd.data.types.text import TextPairs

FEATURES_VERSION = 2  # saved models are only valid with the n-grams they were trained on
PREFIX_LENGTH = 4  # a language-independent stem, shared by "declined" and "declining"
CACHE_SIZE = 4
MAX_CACHED_TEXTS = 100_000
MAX_CACHED_NGRAMS = 2**23  # 64 MiB per cache
MAX_SHARED_TEXTS = 10_000


@dataclass(frozen=True)
class NgramBag:
    """The n-grams that stand in for a training text. No text, however crafted, equals a bag."""

    ngrams: tuple[str, ...]


@dataclass(frozen=True)
class _PublicCounts:
    """The row of each public text, and each row's counts with and without bigrams."""

    rows: dict[str, int]
    ngrams: scipy.sparse.csr_matrix
    words: scipy.sparse.csr_matrix

    def find(self, texts: Sequence[str]) -> tuple[Int64Array, tuple[str, ...]]:
        """Return the row of each text, or -1 if it is not public, and the texts that are not."""
        rows = np.array([self.rows.get(text, -1) for text in texts], np.int64)
        return rows, tuple(compress(texts, rows < 0))


_SHARED: dict[int, _PublicCounts] = {}  # by number of buckets


def compare_pair(first: list[str], second: list[str]) -> str:
    """Describe two token lists by the tokens that each has alone, their share, and the rest."""
    words = []
    for side, (own, other) in enumerate([(first, set(second)), (second, set(first))]):
        alone = [f"{token}_{side}" for token in own if token not in other]
        words += alone + [f"_{side}_{i}_{int(10 * len(alone) > i * len(own))}" for i in range(10)]
    return " ".join(words + [token for token in second if token in other])


def as_documents(samples: Sequence[Any]) -> Sequence[str]:
    """Return one text per sample. The words of a pair alone would not show how its texts differ."""
    if not isinstance(samples, TextPairs):
        return samples
    documents: list[Any] = [
        pair if isinstance(pair, NgramBag) else compare_pair(*map(tokenize, pair))
        for pair in samples
    ]
    return documents


def prefix(token: str) -> str:
    """Return a token's prefix feature, or "" if the token is too short for one."""
    return token[:PREFIX_LENGTH] + "-" if len(token) >= PREFIX_LENGTH else ""


def list_ngrams(tokens: list[str], *, prefixes: bool = True, bigrams: bool = True) -> list[str]:
    """Return the tokens, followed by their prefixes and bigrams."""
    stems = filter(None, map(prefix, tokens)) if prefixes else ()
    return [*tokens, *stems, *(map(" ".join, pairwise(tokens)) if bigrams else ())]


def count_ngrams(texts: Sequence[str], num_buckets: int) -> scipy.sparse.csr_matrix:
    """Count tokens, prefixes and bigrams, shape (num_texts, num_buckets), with sorted indices.

    Recent results are cached because simulated clients all featurize the same transfer set.
    """
    count = _count_few if len(texts) <= MAX_CACHED_TEXTS else _count_many
    return count(tuple(texts), num_buckets)


def share_ngrams(public: Sequence[str], num_buckets: int) -> None:
    """Let :func:`count_ngrams` and :func:`word_buckets` reuse the counts of public texts.

    The training set of every client's open-set model contains much of the transfer set.
    """
    if len(public) <= MAX_SHARED_TEXTS and not isinstance(public, TextPairs):
        _SHARED.clear()
        _SHARED[num_buckets] = _count_public(tuple(public), num_buckets)


def word_buckets(texts: Sequence[str], num_buckets: int) -> Int32Array:
    """Return the sorted hash buckets of the tokens and prefixes in ``texts``, ignoring bigrams."""
    shared = _SHARED.get(num_buckets)
    if shared is None:
        return _hash_words(tuple(texts), num_buckets)
    rows, new = shared.find(texts)
    is_word = np.zeros(num_buckets, bool)
    is_word[shared.words[rows[rows >= 0]].indices] = True
    is_word[_hash_words(new, num_buckets)] = True
    return np.flatnonzero(is_word).astype(np.int32)


@lru_cache(maxsize=1)  # A client's teacher and open-set model have the same private texts.
def _hash_words(texts: Sequence[str | NgramBag], num_buckets: int) -> Int32Array:
    distinct = {token for text in texts if isinstance(text, str) for token in text.split()}
    ngrams = {ngram for bag in texts if isinstance(bag, NgramBag) for ngram in bag.ngrams}
    merged = NgramBag((*ngrams, *_ngrams(" ".join(distinct), bigrams=False)))
    return _count([merged], num_buckets, bigrams=False).indices


@lru_cache(maxsize=1)
def _count_public(texts: Sequence[str], num_buckets: int) -> _PublicCounts:
    rows = {text: row for row, text in enumerate(texts)}
    words = _count(texts, num_buckets, bigrams=False)
    return _PublicCounts(rows, _count_few(texts, num_buckets), words)


def _ngrams(text: str | NgramBag, bigrams: bool) -> Sequence[str]:
    if isinstance(text, NgramBag):
        return text.ngrams if bigrams else [ngram for ngram in text.ngrams if " " not in ngram]
    # Punctuation and one-letter words often decide the label.
    return list_ngrams(tokenize(text), bigrams=bigrams)


def _count(
    texts: Sequence[str | NgramBag], num_buckets: int, bigrams: bool = True
) -> scipy.sparse.csr_matrix:
    from sklearn.feature_extraction import FeatureHasher  # noqa: PLC0415  # slow to import

    if not texts:
        return scipy.sparse.csr_matrix((0, num_buckets))
    hasher = FeatureHasher(num_buckets, input_type="pair", alternate_sign=False, dtype=np.int32)
    pairs = (zip(_ngrams(text, bigrams), repeat(1)) for text in texts)  # faster than strings
    counts: scipy.sparse.csr_matrix = hasher.transform(pairs)
    return counts


# Every anchored round featurizes each client's private texts again.
_count_private = SizedCache(_count, lambda counts: counts.nnz + counts.shape[0], MAX_CACHED_NGRAMS)


@lru_cache(maxsize=CACHE_SIZE)
def _count_few(texts: Sequence[str], num_buckets: int) -> scipy.sparse.csr_matrix:
    shared = _SHARED.get(num_buckets)
    if shared is None:
        return _count_private(texts, num_buckets)
    rows, new = shared.find(texts)
    if len(new) == len(texts):
        return _count_private(texts, num_buckets)
    parts = [shared.ngrams, _count_private(new, num_buckets).astype(shared.ngrams.dtype)]
    rows[rows < 0] = shared.ngrams.shape[0] + np.arange(len(new))
    counts: scipy.sparse.csr_matrix = scipy.sparse.vstack(parts, format="csr")[rows]
    return counts


_count_many = lru_cache(maxsize=1)(_count)


def ngram_graph(num_features: int, buckets: Int32Array, idf: Float32Array) -> Any:
    """Build an ONNX model from normalized texts to TF-IDF, shape (num_texts, len(buckets) + 1).

    Args:
        num_features: Number of hash buckets.
        buckets: The buckets that have a column, shape (num_columns,). All others share a last
            column with weight 0.
        idf: Their IDF weights, shape (num_columns,).
    """
    onnx = import_optional("onnx", "export")
    parser = import_optional("onnx.parser", "export")
    column_of_bucket = np.full(num_features, len(buckets), np.int64)
    column_of_bucket[buckets] = np.arange(len(buckets))
    model = parser.parse_model(Path(__file__).with_name("ngrams.onnxtxt").read_text("utf-8"))
    pattern = regex.sub(r"\[.*?\]", lambda match: _code_point_ranges(match[0]), TOKEN.pattern)
    model.graph.node[1].attribute.append(onnx.helper.make_attribute("tokenexp", pattern))
    for name, array in (
        ("column_of_bucket", column_of_bucket),
        ("idf", np.append(idf, np.float32(0))),
    ):
        model.graph.initializer.append(onnx.numpy_helper.from_array(array, name))
    return model


def _code_point_ranges(char_class: str) -> str:
    """Spell out a character class for RE2, whose Unicode properties and version differ."""
    chars = np.arange(0x110000, dtype="<u4").tobytes().decode("utf-32-le", "surrogatepass")
    runs = regex.finditer(f"{char_class}+", chars, regex.V1)
    return "[" + "".join(rf"\x{{{run.start():x}}}-\x{{{run.end() - 1:x}}}" for run in runs) + "]"

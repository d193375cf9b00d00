"""Augmentation of the transfer set, selection from a public pool, and domain shift detection."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from sklearn.feature_extraction.text import HashingVectorizer
from sklearn.linear_model import RidgeClassifier
from sklearn.model_selection import cross_val_score

from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd._utils.text import join_words, split_words, tokenize

MIN_DOMAIN_SAMPLES, MAX_DOMAIN_SAMPLES = 50, 500


def augment_texts(texts: Sequence[str], count: int, rng: np.random.Generator) -> list[str]:
    """Return ``count`` texts that each join random word spans, up to half a text, of two ``texts``.

    Predictions on them show which words decide the label (cf. n-gram sampling, Tang et al., 2019).

    Example:
        >>> augment_texts(["hello"], 1, np.random.default_rng(0))
        ['hello hello']
    """
    sources = [split_words(texts[i]) or [""] for i in rng.integers(len(texts), size=2 * count)]
    lengths = np.array([len(words) for words in sources], np.int64)
    sizes = rng.integers(1, np.maximum(lengths // 2, 1), endpoint=True)
    starts = rng.integers(lengths - sizes, endpoint=True)
    spans = [words[i : i + size] for words, i, size in zip(sources, starts, sizes, strict=True)]
    return [join_words(spans[i] + spans[count + i]) for i in range(count)]


def select_per_class(scores: FloatArray, count: int) -> Int64Array:
    """Return the sorted indices of ``count`` samples, taking each class's top samples in turn.

    ``scores`` has shape (num_samples, num_classes). Only the ranking within a class matters, so
    frequent classes cannot crowd out rare ones.

    Example:
        >>> select_per_class(np.array([[9.0, 0.0], [8.0, 0.1], [0.0, 0.2]]), 2).tolist()
        [0, 2]
    """
    ranks = np.full(len(scores), len(scores))
    for column in scores.T:
        order = np.argsort(-column, kind="stable")
        ranks[order] = np.minimum(ranks[order], np.arange(len(scores)))
    return np.sort(np.argsort(ranks, kind="stable")[:count])


def domain_auc(first: Sequence[str], second: Sequence[str]) -> float:
    """Return the cross-validated AUC of a classifier two-sample test (Lopez-Paz and Oquab, 2017).

    It is near 1 for texts from unrelated domains, and 0.5 for one domain or fewer than 50 texts.
    """
    size, rng = min(len(first), len(second), MAX_DOMAIN_SAMPLES), np.random.default_rng(0)
    if size < MIN_DOMAIN_SAMPLES:
        return 0.5
    texts = [part[i] for part in (first, second) for i in rng.permutation(len(part))[:size]]
    words = ([t for t in tokenize(x) if t[1:] or (t.isalpha() and not t.isascii())] for x in texts)
    vectorizer = HashingVectorizer(n_features=2**14, analyzer=list)
    features, y = vectorizer.transform(words), np.repeat([0, 1], size)
    return float(cross_val_score(RidgeClassifier(), features, y, cv=2, scoring="roc_auc").mean())

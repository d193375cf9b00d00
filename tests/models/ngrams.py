"""A reference implementation of the n-grams of bag-of-words models."""

import re

import numpy as np
import scipy
from sklearn.feature_extraction.text import HashingVectorizer

from fedkd.models.bow.ngrams import NgramCounts, count_ngrams
from fedkd.models.training.rare_features import common_ngrams


def count_matrix(texts, num_buckets: int, field: str = "counts"):
    """Arrange a field of fedkd's counts in a matrix with one row per text."""
    rows = NgramCounts([bag for block in count_ngrams(texts, num_buckets) for bag in block.bags])
    arrays = getattr(rows, field).astype(np.int64), rows.buckets, rows.offsets
    return scipy.sparse.csr_matrix(arrays, (len(texts), 2 * num_buckets))


def read_by_teacher(texts, min_people: int, groups=()) -> list[str]:
    """Return the words and bigrams that a bag of words is trained on."""
    return [
        term for rows in common_ngrams(texts, min_people, groups) for row in rows for term in row
    ]


def reference_ngrams(text: str, max_n: int = 2) -> list[str]:
    """scikit-learn's n-grams of words and symbols, plus the four-letter prefixes."""
    vectorizer = HashingVectorizer(token_pattern=r"\w+|\S", ngram_range=(1, max_n))
    prefixes = [f"{prefix}-" for prefix in re.findall(r"\b\w{4}", text.lower())]
    return vectorizer.build_analyzer()(text) + prefixes


def reference_trigrams(text: str) -> list[str]:
    """scikit-learn's character trigrams of the padded words, except in Chinese characters."""
    words = re.findall(r"\b[^\W\d_\u4e00-\u9fff]+\b", text.lower())
    analyze = HashingVectorizer(analyzer="char", ngram_range=(3, 3)).build_analyzer()
    return [trigram for word in words for trigram in analyze(f"<<{word}>"[:32])]

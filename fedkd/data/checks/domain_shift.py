"""Detection of domain shift between the transfer set and the labeled samples."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from sklearn.ensemble import ExtraTreesClassifier
from sklearn.feature_extraction.text import HashingVectorizer
from sklearn.linear_model import RidgeClassifier
from sklearn.model_selection import cross_val_score

from fedkd.data.types.base import Inputs
from fedkd.text import tokenize

MIN_DOMAIN_SAMPLES = 50
MAX_DOMAIN_SAMPLES = 500
NUM_TREES = 30


def domain_auc(first: Inputs, second: Inputs) -> float:
    """Return the cross-validated AUC of a classifier two-sample test (Lopez-Paz and Oquab, 2017).

    Language is told apart by its words, and any other input type by its ``as_vectors``.

    Args:
        first: Some samples.
        second: Others of the same type and schema.

    Returns:
        Nearly 1 for unrelated domains, and 0.5 for one domain, for fewer than 50 samples, or for a
        type without vectors.
    """
    size = min(len(first), len(second), MAX_DOMAIN_SAMPLES)
    if size < MIN_DOMAIN_SAMPLES:
        return 0.5
    rng = np.random.default_rng(0)
    head, tail = (part[rng.permutation(len(part))[:size]] for part in (first, second))
    samples = head.concat([tail])
    if texts := samples.as_text():
        features = _bag_of_words(texts)
        classifier = RidgeClassifier()
    else:
        features = samples.as_vectors()
        classifier = ExtraTreesClassifier(NUM_TREES, random_state=0)
    if not features.shape[1]:
        return 0.5
    y = np.repeat([0, 1], size)
    return float(cross_val_score(classifier, features, y, cv=2, scoring="roc_auc").mean())


def _bag_of_words(texts: Sequence[str]) -> Any:
    """Return a sparse matrix of the words, without punctuation and single Latin letters."""
    words = ([t for t in tokenize(x) if t[1:] or (t.isalpha() and not t.isascii())] for x in texts)
    return HashingVectorizer(n_features=2**14, analyzer=list).transform(words)

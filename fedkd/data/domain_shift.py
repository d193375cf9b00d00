"""Detection of domain shift between the transfer set and the test set."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from sklearn.feature_extraction.text import HashingVectorizer
from sklearn.linear_model import RidgeClassifier
from sklearn.model_selection import cross_val_score

from fedkd.text import tokenize

MIN_DOMAIN_SAMPLES = 50
MAX_DOMAIN_SAMPLES = 500


def domain_auc(first: Sequence[str], second: Sequence[str]) -> float:
    """Return the cross-validated AUC of a classifier two-sample test (Lopez-Paz and Oquab, 2017).

    It is near 1 for texts from unrelated domains, and 0.5 for one domain or fewer than 50 texts.
    """
    size = min(len(first), len(second), MAX_DOMAIN_SAMPLES)
    rng = np.random.default_rng(0)
    if size < MIN_DOMAIN_SAMPLES:
        return 0.5
    texts = [part[i] for part in (first, second) for i in rng.permutation(len(part))[:size]]
    words = ([t for t in tokenize(x) if t[1:] or (t.isalpha() and not t.isascii())] for x in texts)
    vectorizer = HashingVectorizer(n_features=2**14, analyzer=list)
    features = vectorizer.transform(words)
    y = np.repeat([0, 1], size)
    return float(cross_val_score(RidgeClassifier(), features, y, cv=2, scoring="roc_auc").mean())

"""The model that a site, or the holder of all texts, trains without a federation."""

from collections.abc import Sequence, Sized
from itertools import pairwise
from typing import Any

import numpy as np
import pandas as pd
from scipy import sparse
from sklearn.feature_extraction.text import CountVectorizer, TfidfTransformer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

from benchmarks.suite.federations import Federation
from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd.models.bow.model import BagOfWords
from fedkd.models.determinism import single_thread
from fedkd.models.tabular.estimator import adapt_penalty
from fedkd.models.training import trainer
from fedkd.text import tokenize

INVERSE_PENALTIES = (0.5, 2.0, 8.0, 32.0, 128.0)  # scikit-learn's C
MAX_FEATURES = 50_000  # of words with their pairs, and as many character n-grams
UNSEEN_CLASS_RATE = 1e-4  # keeps the log loss finite


def predict_texts(data: Federation) -> list[FloatArray]:
    """Predict the test set with each site's own model, and last with one of the pooled texts.

    Each is a tuned TF-IDF regression or our bag of words, whichever validates better.

    Returns:
        Each model's probabilities, shape (num_test_rows, num_classes).
    """
    rows = pd.concat([*data.sites, data.test])
    counts = count_terms(rows["text"])
    labels = rows["label"].to_numpy()
    sizes = list(map(len, data.sites))
    *sites, test = np.split(np.arange(len(rows)), np.cumsum(sizes))
    pooled = np.random.default_rng(0).permutation(sum(sizes))

    def predict(train: Int64Array) -> FloatArray:
        probs, loss = predict_tuned(*tf_idf(counts, train, test), labels[train], data.num_classes)
        fitted, held_out = (rows.iloc[part] for part in np.split(train, [validation_start(train)]))
        rival = predict_bag_of_words(fitted, held_out, data.num_classes)
        if log_loss(held_out["label"], rival, labels=range(data.num_classes)) < loss:
            return predict_bag_of_words(rows.iloc[train], data.test, data.num_classes)
        return probs

    return list(map(predict, (*sites, pooled)))


def validation_start(rows: Sized) -> int:
    """Return the first row of the last fifth, on which all candidates are compared."""
    return len(rows) * 4 // 5


@single_thread()
def predict_bag_of_words(train: pd.DataFrame, test: pd.DataFrame, num_classes: int) -> FloatArray:
    """Train the default bag of words on all words of ``train``, and predict ``test``.

    Returns:
        Probabilities of shape (num_test_rows, num_classes).
    """
    texts = train["text"].tolist()
    settings = BagOfWords()
    model = settings.build(num_classes, seed=0, public_inputs=texts, fit_inputs=texts)
    trainer.fit(model, texts, trainer.hard_label_loss(train["label"].to_numpy()), settings, seed=0)
    return trainer.predict_proba(model, test["text"].tolist())


def count_terms(texts: Sequence[str]) -> list[Any]:
    """Count the words with their pairs, and the character 2- to 5-grams within words.

    Returns:
        Two sparse matrices of shape (num_texts, num_terms).
    """
    tokens = list(map(tokenize, texts))
    words = CountVectorizer(analyzer=list, dtype=np.float32)
    word_counts = words.fit_transform(tokens)
    pairs = CountVectorizer(analyzer=lambda text: map(" ".join, pairwise(text)), dtype=np.float32)
    letters = CountVectorizer(analyzer="char_wb", ngram_range=(2, 5), dtype=np.float32)
    return [
        sparse.hstack([word_counts, pairs.fit_transform(tokens)], format="csr"),
        word_counts @ letters.fit_transform(words.get_feature_names_out()),
    ]


def tf_idf(counts: Sequence[Any], train: Int64Array, test: Int64Array) -> tuple[Any, Any]:
    """Return both splits' TF-IDF of the commonest terms that at least two training texts have."""
    blocks = []
    for block in counts:
        frequency = block[train].getnnz(axis=0)
        common = np.argsort(-frequency, kind="stable")[: min(MAX_FEATURES, (frequency >= 2).sum())]
        kept = block[np.r_[train, test]][:, np.sort(common)]
        blocks.append(TfidfTransformer(sublinear_tf=True).fit(kept[: len(train)]).transform(kept))
    features = sparse.hstack(blocks, format="csr")
    return features[: len(train)], features[len(train) :]


def predict_tuned(
    x_train: Any, x_test: Any, labels: Int64Array, num_classes: int
) -> tuple[Float64Array, float]:
    """Weaken a logistic regression's penalty while that helps on a fifth of the texts, and refit.

    Returns:
        Probabilities of shape (num_test_rows, num_classes), and the log loss on that last fifth.
    """
    model = LogisticRegression(solver="newton-cg", tol=3e-4, max_iter=15)

    def predict(inverse_penalty: float, num_rows: int, inputs: Any) -> Float64Array:
        model.set_params(**adapt_penalty(model, {"C": inverse_penalty}))
        model.fit(x_train[:num_rows], labels[:num_rows])
        probs = np.full((inputs.shape[0], num_classes), UNSEEN_CLASS_RATE)
        probs[:, model.classes_] += model.predict_proba(inputs)
        return np.asarray(probs / probs.sum(axis=1, keepdims=True))

    cut = validation_start(labels)
    best, best_loss = INVERSE_PENALTIES[0], np.inf
    for inverse_penalty in INVERSE_PENALTIES:
        probs = predict(inverse_penalty, cut, x_train[cut:])
        loss = -np.log(probs[np.arange(len(probs)), labels[cut:]]).mean()
        if loss >= best_loss:
            break
        best, best_loss = inverse_penalty, loss
    return predict(best, len(labels), x_test), best_loss

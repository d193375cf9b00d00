"""The model that a site, or the holder of all rows, trains on a table without fedkd."""

import warnings
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pandas as pd
from scipy import sparse
from sklearn.compose import make_column_transformer
from sklearn.dummy import DummyClassifier
from sklearn.ensemble import HistGradientBoostingClassifier, RandomForestClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, QuantileTransformer, StandardScaler

from fedkd._utils.arrays import Float64Array
from fedkd.models.tabular.estimator import adapt_penalty

INVERSE_PENALTIES = (0.01, 0.1, 1.0, 10.0)  # scikit-learn's C
MAX_NONLINEAR_FEATURES = 100  # With more, the tables here favor a linear model.
MIN_BOOSTED_ROWS = 200  # With fewer, early stopping has too few rows for each class.


def predict_table(
    rows: pd.DataFrame, test: pd.DataFrame, num_classes: int, texts: Sequence[str] = ()
) -> Float64Array:
    """Train on ``rows`` and predict ``test``.

    A fifth of the rows selects a logistic regression or boosted trees, which then learn from all
    rows. Unless the table is wide, that model is averaged with a second one. A network on quantiles
    is the better partner on skewed counts, and a random forest on mixed columns, so there are two
    variants.

    Args:
        rows: Shuffled training rows, whose ``label`` is an index into the classes.
        test: Rows with the same columns.
        num_classes: The number of classes, of which ``rows`` may lack some.
        texts: The columns of free text.

    Returns:
        Probabilities of shape (2, num_test_rows, num_classes), for the two variants.
    """
    labels = rows["label"].to_numpy()

    def predict(model: Any, train: slice, inputs: Any) -> Float64Array:
        if len(set(labels[train])) == 1:
            model = DummyClassifier()
        model.fit(x_train[train], labels[train])
        # A class that the rows lack gets its add-one rate, which keeps the log loss finite.
        probs = np.full((inputs.shape[0], num_classes), 1 / (len(labels) + num_classes))
        probs[:, model.classes_] = model.predict_proba(inputs).clip(1e-6)
        return np.asarray(probs / probs.sum(axis=1, keepdims=True))

    def validation_loss(model: Any) -> float:
        size = len(rows) // 5
        probs = predict(model, slice(size, None), x_train[:size])
        return float(-np.log(probs[np.arange(size), labels[:size]]).mean())

    with warnings.catch_warnings(action="ignore"):  # The weakest penalty may not converge.
        x_train, x_test = _encode(rows.drop(columns="label"), test.drop(columns="label"), texts)
        is_narrow = x_train.shape[1] <= MAX_NONLINEAR_FEATURES
        candidates = list(_regressions())
        if is_narrow and len(rows) >= MIN_BOOSTED_ROWS:
            candidates.append(_boosted_trees(labels[len(rows) // 5 :]))
        probs = predict(min(candidates, key=validation_loss), slice(None), x_test)
        variants = np.stack([probs, probs])
        if not is_narrow or len(set(labels)) == 1:
            return variants
        partners = (_network(len(rows)), RandomForestClassifier(random_state=0))
        for variant, partner in zip(variants, partners, strict=True):
            partner.fit(x_train, labels)
            variant[:, partner.classes_] += partner.predict_proba(x_test)
        return variants / 2


def _encode(train: pd.DataFrame, test: pd.DataFrame, texts: Sequence[str]) -> tuple[Any, Any]:
    """Return both splits' features. Those of a narrow table are dense, as its models need."""
    strings = [name for name in train.select_dtypes(exclude="number") if name not in texts]
    encoder = make_column_transformer(
        (OneHotEncoder(handle_unknown="ignore"), strings),
        *((TfidfVectorizer(min_df=2, sublinear_tf=True), name) for name in texts),
        remainder=make_pipeline(SimpleImputer(), StandardScaler()),
    )
    x_train = encoder.fit_transform(train)
    x_test = encoder.transform(test)
    if sparse.issparse(x_train) and x_train.shape[1] <= MAX_NONLINEAR_FEATURES:
        return x_train.toarray(), x_test.toarray()
    return x_train, x_test


def _regressions() -> Iterator[LogisticRegression]:
    for inverse_penalty in INVERSE_PENALTIES:
        model = LogisticRegression(max_iter=200)
        yield model.set_params(**adapt_penalty(model, {"C": inverse_penalty}))


def _boosted_trees(labels: Any) -> HistGradientBoostingClassifier:
    _, counts = np.unique(labels, return_counts=True)
    can_stratify = bool(counts.min() > 1)
    return HistGradientBoostingClassifier(
        l2_regularization=1, early_stopping=can_stratify, random_state=0
    )


def _network(num_rows: int) -> Any:
    return make_pipeline(
        QuantileTransformer(n_quantiles=min(num_rows, 100), random_state=0),
        StandardScaler(),
        MLPClassifier(64, solver="lbfgs", alpha=1, random_state=0),
    )

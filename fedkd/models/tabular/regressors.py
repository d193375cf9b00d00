"""The regressors with which scikit-learn teachers correct a student in anchored rounds."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from sklearn import base, ensemble, linear_model, tree
from sklearn.preprocessing import OneHotEncoder

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.models.determinism import single_thread

NUM_TREES = 20  # Five rounds then grow as many as one of scikit-learn's classifiers.
LEARNING_RATE = 0.2  # with which these trees take 99% of the step
MIN_SAMPLES_LEAF = 20  # A smaller leaf can isolate a private row, and then changes no query.

# By the name of the classifier. Nearest neighbors and naive Bayes have no weighted regressor.
REGRESSORS = {
    "HistGradientBoostingClassifier": ensemble.HistGradientBoostingRegressor(
        max_iter=NUM_TREES, learning_rate=LEARNING_RATE, max_bins=32, early_stopping=False
    ),
    "GradientBoostingClassifier": ensemble.GradientBoostingRegressor(
        n_estimators=NUM_TREES, learning_rate=LEARNING_RATE
    ),
    "RandomForestClassifier": ensemble.RandomForestRegressor(NUM_TREES, max_features="sqrt"),
    "ExtraTreesClassifier": ensemble.ExtraTreesRegressor(NUM_TREES, max_features="sqrt"),
    "DecisionTreeClassifier": tree.DecisionTreeRegressor(),
    "LogisticRegression": linear_model.Ridge(),
}
# Other arguments refer to classes, or to the size of a whole model rather than of one step.
_TREE_SHAPE_KEYS = {
    "interaction_cst",
    "max_bins",
    "max_depth",
    "max_features",
    "max_leaf_nodes",
    "min_samples_leaf",
    "min_samples_split",
}


def make_regressor(classifier: str, params: Mapping[str, Any], seed: int) -> Any:
    """Return the unfitted regressor of a classifier's family, with trees of the same shape.

    Args:
        classifier: One of the names in ``REGRESSORS``.
        params: The classifier's arguments.
        seed: The ``random_state``, unless ``params`` has one.

    Example:
        >>> make_regressor("DecisionTreeClassifier", {"max_depth": 3, "criterion": "gini"}, seed=0)
        DecisionTreeRegressor(max_depth=3, min_samples_leaf=20, random_state=0)
    """
    regressor = base.clone(REGRESSORS[classifier])
    shared = {key: value for key, value in params.items() if key in _TREE_SHAPE_KEYS}
    leaf_size = shared.get("min_samples_leaf", 1)
    is_count = isinstance(leaf_size, int)  # and not a fraction of the samples
    if is_count and "min_samples_leaf" in regressor.get_params():
        shared["min_samples_leaf"] = max(leaf_size, MIN_SAMPLES_LEAF)
    return regressor.set_params(**shared, random_state=params.get("random_state", seed % 2**32))


@single_thread()
def fitted_values(
    regressor: Any, features: Float32Array, targets: Float64Array, weights: Float64Array
) -> Float64Array:
    """Fit a copy of the regressor to each column of targets, and predict the same rows.

    The columns share the splits of a forest, so that its cost hardly grows with their number.

    Args:
        regressor: A scikit-learn regressor that takes ``sample_weight``.
        features: Encoded rows, shape (num_samples, num_features).
        targets: Their targets, shape (num_samples, num_outputs).
        weights: The weight of each target, of the same shape.

    Returns:
        Predictions with the shape of ``targets``.
    """
    is_forest = isinstance(regressor, ensemble.RandomForestRegressor | ensemble.ExtraTreesRegressor)
    if is_forest and targets.shape[1] > 1:
        return _shared_forest_values(regressor, features, targets, weights)
    if isinstance(regressor, ensemble.HistGradientBoostingRegressor):
        features = _to_bins(features, regressor.max_bins)
    columns = [
        base.clone(regressor).fit(features, target, sample_weight=weight).predict(features)
        for target, weight in zip(targets.T, weights.T, strict=True)
    ]
    return np.column_stack(columns).astype(np.float64)


def _shared_forest_values(
    forest: Any, features: Float32Array, targets: Float64Array, weights: Float64Array
) -> Float64Array:
    """Grow one forest for all columns, and give each leaf the weighted mean of each column.

    scikit-learn takes only one weight per row. The splits therefore use the sum of a row's weights,
    and the leaves are then filled with the exact ones, as in SketchBoost (Iosipoi and Vakhrushev,
    2022). The arguments and the result are those of :func:`fitted_values`.
    """
    weighted = weights * targets
    row_weights = weights.sum(axis=1)
    forest = base.clone(forest)
    forest.fit(features, weighted / row_weights[:, None], sample_weight=row_weights)
    is_in_leaf = OneHotEncoder().fit_transform(forest.apply(features))  # sparse, for all trees
    leaf_means = (is_in_leaf.T @ weighted) / (is_in_leaf.T @ weights)
    return np.asarray(is_in_leaf @ leaf_means / forest.n_estimators)


def _to_bins(features: Float32Array, max_bins: int) -> Float32Array:
    """Bin the columns once. Each fit would spend most of its time on weighted quantiles."""
    binned = features.copy()
    levels = np.arange(1, max_bins) / max_bins
    for column in binned.T:
        if len(np.unique(column)) > max_bins:
            column[:] = np.searchsorted(np.quantile(column, levels), column)
    return binned

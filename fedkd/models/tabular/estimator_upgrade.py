"""Convert an estimator that scikit-learn 1.7 to 1.9 saved to the form of 1.10.

Compiled objects cannot be constructed from their earlier form, so :func:`upgrade_archive` converts
them before skops reads the archive. :func:`upgrade_estimator` then completes the Python objects.
Neither checks anything: their results are as untrusted as the file.
"""

import inspect
import io
import re
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import import_module
from typing import Any

import numpy as np
from sklearn import base, calibration, impute, linear_model, preprocessing, svm, tree

from fedkd._utils.arrays import AnyArray

LEAF = -1  # as a child's index, and as a `split_kind`
NUMERIC_SPLIT = 0
NO_CATEGORIES = -1
LOSS_MODULE = "sklearn._loss._loss"  # Before 1.9, its classes named only "_loss".
# What a converted estimator can hold, but a new fit does not, as the records of 1.7's grid search.
EARLIER_TYPES = (
    f"{__name__}.EarlierScores",
    "sklearn.utils._metadata_requests.MetadataRequest",
    "sklearn.utils._metadata_requests.MethodMetadataRequest",
)
_NEW_NODE_FIELDS = ("left_cat_bitset", "split_kind")
_ARRAY_NODE = {"__loader__": "NdArrayNode", "__module__": "numpy", "__class__": "ndarray"}


class ConversionError(ValueError):
    """The installed scikit-learn would compute other probabilities from the saved estimator."""


def is_earlier_version(version: object) -> bool:
    """Return whether this module converts the estimators of a version of scikit-learn."""
    return re.match(r"1\.[789]\.", str(version)) is not None


def upgrade_archive(nodes: Iterable[dict[str, Any]], members: dict[str, bytes]) -> bool:
    """Convert the trees and losses of a skops archive in place.

    Args:
        nodes: All nodes of the archive's schema. If it is untrusted, first check each tree's number
            of features and each array's size, which determine how much memory this takes.
        members: The archive's .npy files by name.

    Returns:
        Whether anything has changed.
    """
    has_changed = False
    for node in nodes:
        if node["__loader__"] == "TreeNode" and len(node["__reduce__"]["args"]["content"]) == 3:
            _upgrade_tree(node, members)
            has_changed = True
        elif node["__loader__"] == "LossNode" and node["__module__"] == "_loss":
            node["__module__"] = LOSS_MODULE
            has_changed = True
    return has_changed


def _upgrade_tree(node: dict[str, Any], members: dict[str, bytes]) -> None:
    """Mark all features and splits of a ``Tree`` as numeric, the only kind before 1.10."""
    arguments = node["__reduce__"]["args"]["content"]
    num_features = int(arguments[0]["content"])
    file = f"n_categories-{num_features}.npy"
    members[file] = _to_bytes(numeric_features(num_features))
    arguments.append(_ARRAY_NODE | {"type": "numpy", "file": file})
    file = node["content"]["content"]["nodes"]["file"]
    members[file] = _to_bytes(with_split_kinds(np.load(io.BytesIO(members[file]))))


def numeric_features(num_features: int) -> AnyArray:
    """Return a tree's number of categories for each feature, if none is categorical."""
    # The reader limits how many bytes the trees may share, so use the smallest integers.
    return np.full(num_features, NO_CATEGORIES, np.int8)


def with_split_kinds(saved: AnyArray) -> AnyArray:
    """Copy a tree's nodes, shape (num_nodes,), to the current structured dtype."""
    dtype = import_module("sklearn.tree._tree").NODE_DTYPE
    earlier_fields = tuple(name for name in dtype.names if name not in _NEW_NODE_FIELDS)
    if saved.dtype.names != earlier_fields:
        return saved  # They are converted already, or scikit-learn will refuse them.
    nodes = np.zeros(saved.shape, dtype)
    for name in earlier_fields:
        np.copyto(nodes[name], saved[name])
    nodes["split_kind"] = np.where(nodes["left_child"] == LEAF, LEAF, NUMERIC_SPLIT)
    return nodes


def _to_bytes(array: AnyArray) -> bytes:
    stream = io.BytesIO()
    np.save(stream, array)
    return stream.getvalue()


def upgrade_estimator(estimator: Any) -> None:
    """Give an estimator and all those inside it the attributes that they lack, in place.

    Raises:
        ConversionError: If a part would no longer predict as it did.
    """
    parts = [part for part in _contents(estimator, set()) if isinstance(part, base.BaseEstimator)]
    for part in parts:
        kind: type = type(part)
        for name, value in (_default_arguments(kind) | _fitted_attributes(part)).items():
            vars(part).setdefault(name, value)
    for part in parts:
        if isinstance(part, linear_model.LogisticRegressionCV) and part.l1_ratios is None:
            part.l1_ratios = (0.0,)  # the same default, which 1.10 cannot read as None
        if isinstance(part, linear_model.LogisticRegression):
            _upgrade_multi_class(part)
            if vars(part).get("l1_ratio", 0) is None:  # `SelectFromModel` reads it as a number.
                part.l1_ratio = float(vars(part).get("penalty") == "l1")
        elif isinstance(part, calibration.CalibratedClassifierCV):
            for fold in getattr(part, "calibrated_classifiers_", ()):
                if hasattr(fold.estimator, "predict_proba"):
                    fold.estimator = EarlierScores(fold.estimator, fold.method)
        elif isinstance(part, preprocessing.SplineTransformer) and hasattr(part, "bsplines_"):
            raise ConversionError("it has a SplineTransformer")


def _contents(value: Any, seen: set[int]) -> Iterator[Any]:
    """Yield a value, and everything in its items and attributes whose ID is not in ``seen``."""
    if id(value) in seen or inspect.isclass(value) or inspect.ismodule(value):
        return
    seen.add(id(value))
    yield value
    children: Iterable[Any]
    if isinstance(value, dict):
        children = value.values()
    elif isinstance(value, list | tuple):
        children = value
    elif isinstance(value, np.ndarray):
        children = value.flat if value.dtype == object else ()
    else:
        children = getattr(value, "__dict__", {}).values()
    for child in children:
        yield from _contents(child, seen)


@cache
def _default_arguments(kind: type) -> dict[str, Any]:
    """Return the defaults of a scikit-learn class, which an argument has until it is introduced."""
    if not kind.__module__.startswith("sklearn."):
        return {}
    arguments = inspect.signature(kind).parameters.values()
    return {each.name: each.default for each in arguments if each.default is not each.empty}


def _fitted_attributes(estimator: Any) -> dict[str, Any]:
    """Return the attributes that ``fit`` has not always set, but that predicting now reads."""
    if "n_features_in_" not in vars(estimator):  # a template, such as a forest's `estimator`
        return {}
    if isinstance(estimator, tree.BaseDecisionTree):  # since 1.10
        return {"is_categorical_": None}
    if isinstance(estimator, svm.SVC | svm.NuSVC):  # since 1.9
        return {"_effective_probability": estimator.probability}
    if isinstance(estimator, impute.SimpleImputer):  # since 1.8
        return {"_fill_dtype": estimator._fit_dtype}
    return {}


def _upgrade_multi_class(estimator: Any) -> None:
    """Remove 1.7's ``multi_class``, which chose how coefficients turn into probabilities."""
    mode = vars(estimator).pop("multi_class", None)
    if mode is None or "coef_" not in vars(estimator):
        return
    is_binary = len(estimator.classes_) == 2
    if is_binary and mode == "multinomial":  # softmax(-z, z) = sigmoid(2z)
        estimator.coef_ = 2 * estimator.coef_
        estimator.intercept_ = 2 * estimator.intercept_
    elif not is_binary and (mode == "ovr" or estimator.solver == "liblinear"):
        raise ConversionError("it is a one-vs-rest logistic regression")


class EarlierScores(base.ClassifierMixin, base.BaseEstimator):  # type: ignore[misc]  # untyped
    """Gives a calibrator the scores that it was fitted on before 1.10.

    Those were margins, or else probabilities. 1.10 prefers probabilities and takes their logits,
    but passes on the margins of an estimator that has nothing else.
    """

    def __init__(self, estimator: Any, method: str) -> None:
        self.estimator = estimator
        self.method = method
        self.classes_ = estimator.classes_

    def decision_function(self, features: Any) -> Any:
        """Return the scores, shape (num_samples,) or (num_samples, num_classes)."""
        if hasattr(self.estimator, "decision_function"):
            return self.estimator.decision_function(features)
        probs = self.estimator.predict_proba(features)
        return probs[:, 1] if len(self.classes_) == 2 and self.method != "temperature" else probs

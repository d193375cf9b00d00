"""Coefficients and decision trees of table models, in the data's own units."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from fedkd.data.types.table import to_data_schema
from fedkd.models.base import Classifier
from fedkd.models.featurized import VectorInputs
from fedkd.models.tabular.estimator import EstimatorStudent
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.training.trainer import predict_proba

INTERCEPT = "(intercept)"
_LEAF = -1  # scikit-learn's marker for a node without children


@dataclass(frozen=True)
class EstimatorInput:
    """One input of an estimator, equal to ``(value - center) * scale``.

    Attributes:
        name: A column, or the condition of an indicator, such as "sex = male".
        is_indicator: Whether the value is 1 if the condition holds and 0 if not.
        is_date: Whether the value is a number of days since 1970.
    """

    name: str
    center: float = 0.0
    scale: float = 1.0
    is_indicator: bool = True
    is_date: bool = False

    def describe_split(self, threshold: float) -> tuple[str, str]:
        """Return the conditions of a tree's left and right branch at a scaled threshold."""
        if self.is_indicator:
            return f"not ({self.name})", self.name
        value = threshold / self.scale + self.center
        text = str(np.datetime64(int(np.floor(value)), "D")) if self.is_date else f"{value:.6g}"
        return f"{self.name} <= {text}", f"{self.name} > {text}"


def missing_indicator(column: str) -> str:
    """Return the name of the feature that marks a column's missing values."""
    return f"{column} is missing"


def describe_features(encoder: TableEncoder) -> list[EstimatorInput]:
    """Describe each output of ``encoder.transform(..., squash=False)``."""
    columns = [c for c in to_data_schema(encoder.spec.schema).model_columns if c.is_numeric]
    features = [
        EstimatorInput(
            column.feature_name, center, scale, is_indicator=False, is_date=column.kind == "date"
        )
        for column, center, scale in zip(columns, encoder.center, encoder.scale, strict=True)
    ]
    names = [missing_indicator(columns[index].feature_name) for index in encoder.incomplete]
    names += [f"{columns[index].feature_name} = {code:g}" for index, code in encoder.codes]
    names += [f"{columns[index].name} = {value}" for index, value in encoder.special]
    for name, known in encoder.categories.items():
        names += [f"{name} = {value}" if value else missing_indicator(name) for value in known]
    for name in encoder.categories:
        names += [f"{name} contains {word}" for word in encoder.words.get(name, ())]
    return features + [EstimatorInput(name) for name in names]


def linear_coefficients(
    model: Classifier, student: EstimatorStudent, class_names: Sequence[Any], reference: int
) -> pd.DataFrame:
    """Return a logistic regression's log-odds per original unit, including any calibration.

    Args:
        model: The classifier that predicts, which is ``student`` or a wrapper of it.
        student: A student whose estimator is linear.
        class_names: One label per output.
        reference: Index of the class against which the odds are measured.

    Returns:
        The intercept and one row per feature, with one column per class but ``reference``. A
        missing number counts as 0, so the coefficient of "is missing" includes the imputed value.
    """
    encoder = student.encoder
    features = describe_features(encoder)
    probes = np.vstack([np.zeros(encoder.dim), np.eye(encoder.dim)]).astype(np.float32)
    log_probs = np.log(predict_proba(model, VectorInputs(probes)))
    others = [index for index in range(len(class_names)) if index != reference]
    log_odds = log_probs[:, others] - log_probs[:, [reference]]
    slopes = (log_odds[1:] - log_odds[0]) * np.array([[feature.scale] for feature in features])
    at_center = slopes * np.array([[feature.center] for feature in features])
    first_indicator = len(encoder.center)
    for position, index in enumerate(encoder.incomplete):
        slopes[first_indicator + position] += at_center[index]
    intercept = log_odds[0] - at_center.sum(axis=0)
    index_names = [INTERCEPT, *(feature.name for feature in features)]
    return pd.DataFrame(
        np.vstack([intercept, slopes]), index_names, [class_names[i] for i in others]
    )


def format_tree(student: EstimatorStudent, class_names: Sequence[Any], max_depth: int) -> str:
    """Return a decision tree as indented conditions, with the probabilities of each leaf.

    Args:
        student: A student whose estimator is a decision tree.
        class_names: One label per output.
        max_depth: Number of levels to show. A deeper branch is summarized and marked with "…".
    """
    tree = student.estimator.tree_
    features = describe_features(student.encoder)
    probs = student.output_layer(tree.value[:, 0]).softmax(dim=1).detach().numpy()

    def describe_leaf(node: int) -> str:
        shown = np.argsort(-probs[node], kind="stable")[:3]
        return ", ".join(f"P({class_names[c]}) = {probs[node, c]:.3f}" for c in sorted(shown))

    def branches(node: int, depth: int) -> Iterator[str]:
        conditions = features[tree.feature[node]].describe_split(tree.threshold[node])
        children = tree.children_left[node], tree.children_right[node]
        for condition, child in zip(conditions, children, strict=True):
            line = "|   " * depth + condition
            if tree.children_left[child] == _LEAF:
                yield f"{line}: {describe_leaf(child)}"
            elif depth + 1 >= max_depth:
                yield f"{line}: {describe_leaf(child)} …"
            else:
                yield line
                yield from branches(child, depth + 1)

    return describe_leaf(0) if tree.node_count == 1 else "\n".join(branches(0, 0))

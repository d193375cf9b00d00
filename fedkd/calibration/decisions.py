"""Decision rules, which turn calibrated probabilities into classes without changing them.

The best rule depends on the metric (Elkan, IJCAI 2001; Koyejo et al., NeurIPS 2014): ``argmax`` for
accuracy, ``balanced`` for macro-F1, ``threshold`` for a given risk, and ``min-cost`` for the mean
ground cost. ``abstain`` leaves unsure samples to a person (Chow, 1970). A :class:`DecisionRule` is
saved beside the model as ``decision_rule.json``.
"""

from dataclasses import asdict, dataclass, field, replace
from numbers import Real
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import ArrayLike

from fedkd._utils.array_checks import as_array, as_non_negative, check_literal
from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd._utils.files import write_json
from fedkd._utils.model_records import read_record
from fedkd.columns.alignment import align, align_cost, class_axis
from fedkd.errors import ArgumentError

RuleName = Literal["argmax", "balanced", "threshold", "min-cost", "abstain"]
ABSTAINED = -1  # the index of no class
RULE_FILE = "decision_rule.json"
EXPONENTS = np.linspace(0, 1, 21)  # candidates for the balanced rule
MIN_FREQUENCY = 1e-6  # keeps the weight of a class that is never predicted finite


def balanced_decisions(probs: FloatArray, class_weights: ArrayLike) -> Int64Array:
    """Return the class with the highest weighted probability, shape (num_samples,).

    Args:
        probs: Class probabilities, shape (num_samples, num_classes).
        class_weights: Shape (num_classes,), for example from :func:`fit_class_weights`. A Series or
            dict is matched with the columns of ``probs``.

    Raises:
        ValueError: If ``class_weights`` has the wrong shape, or a negative or non-finite value.

    Example:
        >>> balanced_decisions(np.array([[0.7, 0.3], [0.9, 0.1]]), [1, 4]).tolist()
        [1, 0]
    """
    class_weights = align("class_weights", class_weights, class_axis(probs))
    weights = as_non_negative("class_weights", class_weights, probs.shape[1:])
    return np.asarray((np.asarray(probs) * weights).argmax(axis=1), np.int64)


def threshold_decisions(probs: FloatArray, threshold: float, positive: int = 1) -> Int64Array:
    """Predict the positive class where its probability reaches ``threshold``, and else the other.

    Args:
        probs: Class probabilities, shape (num_samples, 2).
        threshold: A probability.
        positive: Index of the positive class, 0 or 1.

    Returns:
        Class indices, shape (num_samples,).

    Raises:
        ValueError: If there are not exactly two classes.

    Example:
        >>> threshold_decisions(np.array([[0.8, 0.2], [0.95, 0.05]]), 0.1).tolist()
        [1, 0]
    """
    if probs.shape[1] != 2:
        message = f"$key needs two classes, but there are {probs.shape[1]}."
        hint = f"To skip unsure samples, use `with_rule('abstain', threshold={threshold})`."
        raise ArgumentError(message, key="threshold", value=threshold, hint=hint)
    return np.where(probs[:, positive] >= threshold, positive, 1 - positive).astype(np.int64)


def min_cost_decisions(probs: FloatArray, cost: ArrayLike) -> Int64Array:
    """Return the class with the lowest expected cost, shape (num_samples,).

    This is the Bayes decision under a cost matrix (Elkan, IJCAI 2001).

    Args:
        probs: Class probabilities, shape (num_samples, num_classes).
        cost: The cost of predicting the column's class if the row's is true, shape
            (num_classes, num_classes). It need not be symmetric. A DataFrame or nested dict is
            matched with the columns of ``probs``.

    Raises:
        ValueError: If ``cost`` has the wrong shape, or a negative or non-finite value.

    Example:
        >>> ordinal = [[0, 1, 2], [1, 0, 1], [2, 1, 0]]
        >>> min_cost_decisions(np.array([[0.4, 0.25, 0.35]]), ordinal).tolist()  # the median
        [1]
    """
    matrix = as_non_negative("cost", align_cost(cost, class_axis(probs)), probs.shape[1:] * 2)
    return np.asarray((np.asarray(probs) @ matrix).argmin(axis=1), np.int64)


def fit_class_weights(probs: FloatArray, sample_weight: FloatArray | None = None) -> Float64Array:
    """Find the class weights of the balanced rule, without labels.

    The weights are π^−s for the class frequencies π (logit adjustment, Menon et al., ICLR 2021).
    s = 0 is best for accuracy and s = 1 for balanced accuracy. This picks the s in between with the
    highest macro-F1, if the labels are distributed as ``probs`` says.

    Args:
        probs: Calibrated probabilities of representative samples, shape (num_samples, num_classes).
        sample_weight: Optional weights that make the samples representative, shape (num_samples,).

    Returns:
        Weights of shape (num_classes,), of which the most frequent class has 1.

    Example:
        >>> probs = np.repeat([[0.95, 0.05], [0.6, 0.4]], [80, 20], axis=0)
        >>> balanced_decisions(probs[[0, -1]], fit_class_weights(probs)).tolist()
        [0, 1]
    """
    num_samples, num_classes = probs.shape
    mass = np.ones(num_samples) if sample_weight is None else sample_weight
    support = np.maximum(mass @ probs, MIN_FREQUENCY * mass.sum())

    def expected_macro_f1(weights: Float64Array) -> float:
        predicted = balanced_decisions(probs, weights)
        hits = np.bincount(predicted, mass * probs[np.arange(num_samples), predicted], num_classes)
        return float(np.mean(2 * hits / (support + np.bincount(predicted, mass, num_classes))))

    candidates = [np.asarray((support.max() / support) ** s, np.float64) for s in EXPONENTS]
    return max(candidates, key=expected_macro_f1)


@dataclass(frozen=True)
class DecisionRule:
    """The rule that picks a class, with the parameters of all rules that a model supports.

    Attributes:
        name: The selected rule.
        class_weights: The weights of ``balanced``, one per class, if known.
        threshold: The probability of the positive class from which ``threshold`` predicts it, or
            that of the most probable class below which ``abstain`` predicts none.
        cost: The matrix of ``min-cost``, indexed by the true and then the predicted class, if any.
        positive: Index of the positive class among two. Thresholds, coefficients and the metrics of
            predicted risks all refer to it.

    Raises:
        ValueError: If the rule is unknown, or its parameter is missing or out of range.

    Example:
        >>> probs = np.array([[0.8, 0.2]])
        >>> rule = DecisionRule()
        >>> rule.decide(probs).tolist(), rule.select(threshold=0.1).decide(probs).tolist()
        ([0], [1])
    """

    name: RuleName = "argmax"
    class_weights: tuple[float, ...] | None = None
    threshold: float = 0.5
    cost: tuple[tuple[float, ...], ...] | None = field(default=None, repr=False)
    positive: int = 1

    def __post_init__(self) -> None:
        check_literal("rule", self.name, RuleName)
        as_probability("threshold", self.threshold)
        if self.positive not in (0, 1):
            message = "$key must be the index of one of two classes, got $value."
            raise ArgumentError(message, key="positive", value=self.positive)
        if self.name == "balanced" and self.class_weights is None:
            message = "$key is $value, but the model has no class weights."
            hint = "Train it again, or run `fedkd calibrate`."
            raise ArgumentError(message, key="rule", value=self.name, hint=hint)
        if self.name == "min-cost" and self.cost is None:
            message = "$key is $value, but the model has no ground cost."
            hint = "Pass `cost`, or use 'argmax', which is best if all errors cost the same."
            raise ArgumentError(message, key="rule", value=self.name, hint=hint)

    @classmethod
    def fit(
        cls,
        probs: FloatArray,
        cost: Float64Array | None = None,
        sample_weight: FloatArray | None = None,
    ) -> DecisionRule:
        """Return ``argmax``, with the parameters that the other rules need.

        Args:
            probs: Calibrated probabilities of unlabeled samples, shape (num_samples, num_classes).
            cost: The ground cost, shape (num_classes, num_classes). A uniform one is not kept.
            sample_weight: Weights that make the samples representative, shape (num_samples,).
        """
        cost = align_cost(cost, class_axis(probs))
        weights = tuple(fit_class_weights(np.asarray(probs), sample_weight).tolist())
        if cost is None or is_uniform_cost(np.asarray(cost)):
            return cls(class_weights=weights)
        return cls(class_weights=weights, cost=_as_rows(cost))

    def select(
        self,
        name: RuleName | None = None,
        *,
        threshold: float | None = None,
        cost: ArrayLike | None = None,
    ) -> DecisionRule:
        """Return a copy with another rule selected. Without arguments, nothing changes.

        Args:
            name: The rule. ``cost`` implies it, and so does ``threshold`` unless it is ``abstain``.
            threshold: A new threshold; see the attribute.
            cost: A new cost matrix, shape (num_classes, num_classes); see the attribute.

        Raises:
            ValueError: If an argument does not apply to the selected rule.
        """
        rule = self
        if threshold is not None:
            abstains = (name or self.name) == "abstain"
            name = "abstain" if abstains else _check_applies("threshold", "threshold", name)
            rule = replace(rule, threshold=as_probability("threshold", threshold))
        elif name == "abstain" != self.name:
            hint = "`student.tune_threshold(inputs, y, accuracy=0.95)` finds one."
            raise ArgumentError("The rule 'abstain' needs a $key.", key="threshold", hint=hint)
        if cost is not None:
            name = _check_applies("cost", "min-cost", name)
            rule = replace(rule, cost=_as_rows(cost))
        return replace(rule, name=name or self.name)

    def decide(self, probs: FloatArray) -> Int64Array:
        """Return class indices, shape (num_samples,), for ``probs`` (num_samples, num_classes).

        A sample on which the rule abstains gets -1.

        Raises:
            ValueError: If the rule's parameter does not fit the number of classes.
        """
        if self.name == "balanced" and self.class_weights is not None:
            return balanced_decisions(probs, self.class_weights)
        if self.name == "threshold":
            return threshold_decisions(probs, self.threshold, self.positive)
        if self.name == "min-cost" and self.cost is not None:
            return min_cost_decisions(probs, self.cost)
        most_probable = np.asarray(probs.argmax(axis=1), np.int64)
        if self.name == "abstain":
            return np.where(probs.max(axis=1) >= self.threshold, most_probable, ABSTAINED)
        return most_probable

    def save(self, folder: Path) -> None:
        """Write ``decision_rule.json`` to a model's ``folder``."""
        write_json(folder / RULE_FILE, asdict(self))

    @classmethod
    def load(cls, folder: Path) -> DecisionRule:
        """Read the rule of the model in ``folder``, which is ``argmax`` if it has none.

        Raises:
            ModelError: If the file is corrupt.
        """
        return read_record(folder / RULE_FILE, cls._parse) or cls()

    @classmethod
    def _parse(cls, content: dict[str, Any]) -> DecisionRule:
        weights = content["class_weights"]
        return cls(
            content["name"],
            None if weights is None else tuple(map(float, weights)),
            float(content["threshold"]),
            None if content["cost"] is None else _as_rows(content["cost"]),
            int(content.get("positive", 1)),
        )


def as_probability(key: str, value: object) -> float:
    """Return a number from 0 to 1 as a float, or raise ``ValueError`` about ``key``."""
    if not (isinstance(value, Real) and 0 <= float(value) <= 1):
        raise ArgumentError("$key must be a number from 0 to 1, got $value.", key=key, value=value)
    return float(value)


def is_uniform_cost(cost: Float64Array) -> bool:
    """Return whether all errors cost the same, for a matrix of shape (num_classes, num_classes)."""
    errors = cost[~np.eye(len(cost), dtype=bool)]
    return bool(np.allclose(errors, errors.max(initial=0)))


def _as_rows(cost: ArrayLike) -> tuple[tuple[float, ...], ...]:
    matrix = as_array("cost", align_cost(cost))
    size = len(np.atleast_1d(matrix))
    return tuple(map(tuple, as_non_negative("cost", matrix, (size, size)).tolist()))


def _check_applies(key: str, owner: RuleName, name: RuleName | None) -> RuleName:
    if name not in (None, owner):
        message = f"$key only applies to the rule {owner!r}, but the rule is {name!r}."
        raise ArgumentError(message, key=key, hint="Omit one of the two.")
    return owner

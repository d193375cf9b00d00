"""Read whatever a teacher returns as class probabilities.

:func:`read_answers` takes one batch apart without judging its numbers. What they mean is decided
from all answers together, in :meth:`Answers.to_probabilities`, so it cannot change between batches.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from numbers import Real
from typing import Any, Self

import numpy as np
import scipy

from fedkd._utils.array_checks import as_array
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.columns.alignment import is_default_index
from fedkd.data.class_table import are_placeholders
from fedkd.errors import ArgumentError, ArgumentTypeError, ModelError
from fedkd.models.teachers.class_names import Names, SeenNames, as_names

NamedProbs = tuple[Names | None, Float64Array]
# A margin of 1 is what a support vector machine aims for, so it should mean a confident answer.
# On four corpora and two tables, the best log loss of `LinearSVC` had a scale between 2 and 6.
MARGIN_SCALE = 3.5
_TOLERANCE = 0.01  # of probabilities and their sum, which bfloat16 needs
_MIN_LOGITS = 32  # So many logits are hardly ever all positive.
_FORMS = (
    "Return one answer per sample: a row of probabilities, logits or scores, a dict "
    "`{class: score}`, one probability, a label, or None."
)


@dataclass(frozen=True)
class Answers:
    """The numbers that a teacher has returned.

    Attributes:
        names: The class of each column, or None if the answers name none.
        scores: Shape (num_samples, num_outputs), with NaN where an answer has no number.
        are_labels: Whether each answer was only the name of a class, whose score is 1.
    """

    names: Names | None
    scores: Float64Array
    are_labels: bool = False

    @classmethod
    def concat(cls, parts: Sequence[Self]) -> Self:
        """Join batches, or raise ``ValueError`` if their outputs cannot be the same."""
        answered = [part for part in parts if part.scores.shape[1]]
        widths = {part.scores.shape[1] if part.names is None else None for part in answered}
        if len(widths) > 1:
            raise ValueError("batches of different forms")
        names = tuple(dict.fromkeys(name for part in answered for name in part.names or ()))
        columns = {name: index for index, name in enumerate(names)}
        width = len(names) or next(iter(widths), 0) or 0
        blocks = [np.full((len(part.scores), width), np.nan) for part in parts]
        for block, part in zip(blocks, parts, strict=True):
            own = [columns[n] for n in part.names] if part.names else range(part.scores.shape[1])
            block[:, own] = part.scores
        return cls(names or None, np.concatenate(blocks), any(p.are_labels for p in answered))

    def select(self, rows: Int64Array) -> Self:
        """Return the answers at ``rows``, without the names that only other answers have."""
        scores = self.scores[rows]
        if self.names is None:
            return type(self)(None, scores)
        kept = np.flatnonzero(~np.isnan(scores).all(axis=0))
        names = tuple(self.names[index] for index in kept)
        return type(self)(names or None, scores[:, kept], self.are_labels)

    def to_probabilities(self, *, are_margins: bool = False) -> NamedProbs:
        """Return the names, and probabilities of shape (num_samples, num_outputs).

        A row sums to less than 1 if it has only the top few classes, and to 0 without an answer.

        Raises:
            ValueError: If the numbers can be neither probabilities nor logits.

        Example:
            >>> Answers(None, np.array([[0.0, 0.0], [-1.0, -1.0]])).to_probabilities()[1]
            array([[0.5, 0.5],
                   [0.5, 0.5]])
        """
        scores = self.scores
        names = self.names
        if np.isposinf(scores).any():
            raise ValueError("infinite scores")
        is_given = ~np.isnan(scores)
        is_answered = is_given.any(axis=1)
        if not is_answered.any():
            return SeenNames(), np.zeros((len(scores), 0))
        if scores.shape[1] == 1 and (names is None or are_placeholders(names)):
            return _read_column(scores[:, 0], are_margins=are_margins)
        if names is not None and (self.are_labels or not is_given[is_answered].all()):
            names = SeenNames(names)
        probs = np.zeros(scores.shape)
        values = scores[is_answered]
        if are_margins or _are_logits(values):
            logits = np.nan_to_num(values, nan=-np.inf) * (MARGIN_SCALE if are_margins else 1)
            probs[is_answered] = _softmax(logits)
        else:  # Independent scores, votes and percentages sum to more than 1.
            values = np.nan_to_num(values).clip(min=0)
            probs[is_answered] = values / values.sum(axis=1, keepdims=True).clip(min=1)
            if scores.shape[1] == 1:  # A single probability of 0 is an answer too.
                probs[is_answered] = probs[is_answered].clip(min=np.finfo(np.float64).tiny)
        return names, probs


def _are_logits(scores: Float64Array) -> bool:
    """Tell logits and log-probabilities from scores, such as probabilities or counts."""
    given = scores[~np.isnan(scores)]
    if given.min() < -1e-6:  # A probability that is 1 minus the others can be slightly negative.
        return True
    if given.max() <= 1 + _TOLERANCE:
        return False
    are_percentages = given.max() <= 100 and np.nansum(scores, axis=1).max() <= 101
    is_mostly_100 = np.median(np.nansum(scores, axis=1)) > 50
    return not ((given == given.round()).all() or (are_percentages and is_mostly_100))


def _softmax(logits: Float64Array) -> Float64Array:
    """Return a softmax, but keep the missing mass of the top few log-probabilities."""
    with np.errstate(over="ignore"):  # A missing class has the lowest float.
        are_top_few = logits.max() <= 0 and (logits < -1e300).any()
        if are_top_few and np.exp(logits).sum(axis=1).max() <= 1 + _TOLERANCE:
            return np.exp(logits)
        if logits.shape[1] == 1:
            return np.asarray(scipy.special.expit(logits))
        return np.asarray(scipy.special.softmax(logits.clip(min=-1e300), axis=1))


def _read_column(values: Float64Array, *, are_margins: bool) -> NamedProbs:
    """Read one number per sample as a label, or as the probability or logit of a second class."""
    is_given = ~np.isnan(values)
    given = values[is_given]
    if not are_margins and (given == given.round()).all() and np.isfinite(given).all():
        labels, codes = np.unique(given, return_inverse=True)
        probs = np.zeros((len(values), len(labels)))
        probs[is_given, codes] = 1
        return SeenNames(as_names(labels, "labels")), probs
    if are_margins or given.min() < -1e-6 or given.max() > 1 + _TOLERANCE:
        if not are_margins and given.min() >= 0 and len(given) >= _MIN_LOGITS:
            raise ValueError("positive numbers above 1, which are no probabilities or logits")
        values = scipy.special.expit(values * (MARGIN_SCALE if are_margins else 1))
    positive = values.clip(0, 1)
    return None, np.nan_to_num(np.column_stack([1 - positive, positive]))


def read_answers(output: Any, num_samples: int) -> Answers:
    """Take one call's result apart, or raise ``ValueError`` with a description of it.

    Example:
        >>> read_answers(["spam", None, {"ham": 0.75}], 3).names
        ('spam', 'ham')
    """
    try:
        answers = _read_table(getattr(output, "logits", output))
    except (ArgumentError, ArgumentTypeError, AttributeError, TypeError, ValueError) as error:
        raise ValueError(describe_output(output)) from error
    if len(answers.scores) != num_samples:
        raise ValueError(f"{describe_output(output)} for {num_samples} samples")
    return answers


def _read_table(output: Any) -> Answers:
    import pandas as pd  # noqa: PLC0415  # slow import

    if isinstance(output, Mapping):
        output = pd.DataFrame(output)
    if isinstance(output, pd.DataFrame):
        if output.shape[1] == 1 and not pd.api.types.is_numeric_dtype(output.dtypes.iloc[0]):
            return _read_rows(output.iloc[:, 0].tolist())
        names = None if is_default_index(output.columns) else as_names(output.columns, "columns")
        return Answers(names, output.to_numpy(np.float64, na_value=np.nan, copy=True))
    if hasattr(output, "detach"):
        output = as_array("output", output)
    if scipy.sparse.issparse(output):
        output = output.toarray()
    if not isinstance(output, list | tuple):
        output = np.asarray(output)
        if output.ndim not in (1, 2):
            raise TypeError
        if output.dtype.kind in "iuf":
            return Answers(None, output.reshape(len(output), -1).astype(np.float64))
        output = (output[:, 0] if output.shape[1:] == (1,) else output).tolist()
    return _read_rows(output)


def _read_rows(rows: Sequence[Any]) -> Answers:
    """Read one answer per sample, each of which may have other classes."""
    entries = list(map(_read_row, rows))
    keys = list(dict.fromkeys(key for entry in entries for key in entry))
    are_named = {isinstance(key, str) for key in keys}
    if len(are_named) > 1:
        raise ValueError
    scores = np.array([[entry.get(key, np.nan) for key in keys] for entry in entries], np.float64)
    names = tuple(map(str, keys)) if True in are_named else None
    are_labels = any(isinstance(row, str | bool | np.bool_) for row in rows)
    return Answers(names, scores.reshape(len(rows), len(keys)), are_labels)


def _read_row(row: Any) -> Mapping[str | int, float]:
    """Return an answer's numbers by the name of their class, or else by position."""
    import pandas as pd  # noqa: PLC0415  # slow import

    if isinstance(row, str | bool | np.bool_):
        return {str(row): 1.0} if str(row).strip() else {}
    if row is None or row is pd.NA or (isinstance(row, Real) and np.isnan(float(row))):
        return {}
    if isinstance(row, Real):
        return {0: float(row)}
    if isinstance(row, Mapping):
        pairs = [(row["label"], row["score"])] if _is_scored_label(row) else list(row.items())
    else:
        items = as_array("row", row).tolist() if hasattr(row, "detach") else list(row)
        if all(isinstance(item, Real) for item in items):
            return dict(enumerate(map(float, items)))
        if len(items) == 2 and isinstance(items[0], str):  # one label with its score
            items = [items]
        pairs = [(i["label"], i["score"]) if _is_scored_label(i) else i for i in items]
    return {as_names([n], "row")[0]: np.nan if p is None else float(p) for n, p in pairs}


def _is_scored_label(item: Any) -> bool:
    """Return whether this is a class with its score, as a Transformers pipeline writes it."""
    return isinstance(item, Mapping) and item.keys() >= {"label", "score"}


def describe_output(output: Any) -> str:
    """Name a result's type and size, but none of its values, which may repeat a private sample."""
    kind = type(output).__name__
    if getattr(output, "shape", ()):
        return f"a {kind} of shape {tuple(output.shape)}"
    if isinstance(output, list | tuple) and output:
        items = " and ".join(sorted({type(item).__name__ for item in output}))
        return f"a {kind} of {len(output)} {items}"
    return "None" if output is None else f"a {kind}"


def invalid_answers_error(key: str, kind: str, returned: object) -> ModelError:
    """Build the error for a teacher of some ``kind`` whose answers are no classes."""
    return ModelError(
        f"$key is {kind}, which returned {returned}.",
        key=key,
        code="invalid_predictions",
        hint=_FORMS,
    )

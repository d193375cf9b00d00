"""Find the parts of a user's estimator that refer to particular columns of a table."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pandas as pd
from sklearn.compose import ColumnTransformer
from sklearn.naive_bayes import BernoulliNB, CategoricalNB, ComplementNB, MultinomialNB
from sklearn.pipeline import Pipeline
from sklearn.preprocessing import (
    Binarizer,
    FunctionTransformer,
    KBinsDiscretizer,
    OneHotEncoder,
    OrdinalEncoder,
    TargetEncoder,
)

# The estimators of these libraries treat all columns alike, unless one of the arguments lists some.
_LIBRARIES = ("sklearn", "xgboost", "lightgbm", "catboost")
_COLUMN_ARGUMENTS = (
    "cat_features",
    "categorical_feature",
    "categorical_features",
    "categories",
    "feature_types",
    "ignored_features",
    "interaction_constraints",
    "interaction_cst",
    "monotone_constraints",
    "monotonic_cst",
    "text_features",
)
_CATEGORY_ARGUMENTS = ("cat_features", "categorical_feature", "categorical_features")
_CATEGORY_READERS = (CategoricalNB, OneHotEncoder, OrdinalEncoder, TargetEncoder)
_COUNT_MODELS = (BernoulliNB, CategoricalNB, ComplementNB, MultinomialNB)


def parts(estimator: Any) -> Iterator[Any]:
    """Yield an estimator and all those inside it, including the candidates of a grid search."""
    yield estimator
    for child in _children(estimator):
        yield from parts(child)


def needs_preprocessing(estimator: Any) -> bool:
    """Return whether this is a bare scikit-learn classifier, which expects scaled numbers."""
    return not any(
        _library(part) != "sklearn"
        or _is_transformer(part)
        or isinstance(part, _COUNT_MODELS)
        or column_arguments(part.get_params(deep=False))
        for part in parts(estimator)
    )


def accepts_encoding(estimator: Any) -> bool:
    """Return whether one-hot encoding the table cannot make any part read the wrong column."""
    return not any(
        column_arguments(part.get_params(deep=False))
        or (_is_transformer(part) and _may_select(part))
        for part in parts(estimator)
    )


def column_readers(estimator: Any) -> Iterator[Any]:
    """Yield the outermost parts that may single out columns of the estimator's input."""
    if isinstance(estimator, Pipeline):
        first, *later = (list(column_readers(step)) for step in _children(estimator))
        yield from first
        if any(later) and not first:  # What the later steps get depends on the earlier ones.
            yield estimator
    elif _may_select(estimator):
        yield estimator
    else:
        for child in _children(estimator):
            yield from column_readers(child)


def encoded_columns(estimator: Any, frame: pd.DataFrame) -> Iterator[str]:
    """Yield the columns of ``frame`` whose values an estimator treats as separate categories.

    This follows pipelines and column transformers. It cannot see inside the user's own functions.

    Example:
        >>> transformer = ColumnTransformer([("codes", OneHotEncoder(), [1])])
        >>> list(encoded_columns(transformer, pd.DataFrame(columns=["age", "diagnosis"])))
        ['diagnosis']
    """
    if isinstance(estimator, str):  # "drop" or "passthrough"
        return
    if isinstance(estimator, _CATEGORY_READERS):
        yield from frame.columns
    elif isinstance(estimator, ColumnTransformer):
        remainder = frame
        for _, step, selector in estimator.transformers:
            selected = _select(frame, selector)
            remainder = remainder.drop(columns=selected.columns, errors="ignore")
            yield from encoded_columns(step, selected)
        yield from encoded_columns(estimator.remainder, remainder)
    else:
        for name, selector in column_arguments(estimator.get_params(deep=False)).items():
            if name in _CATEGORY_ARGUMENTS:
                yield from _select(frame, selector).columns
        for child in _children(estimator):
            yield from encoded_columns(child, frame)
            replaces_columns = isinstance(child, Binarizer | ColumnTransformer | KBinsDiscretizer)
            if isinstance(estimator, Pipeline) and replaces_columns:
                break


def _select(frame: pd.DataFrame, selector: Any) -> pd.DataFrame:
    """Select columns as a ``ColumnTransformer`` does, without any that an earlier step derives."""
    chosen = selector(frame) if callable(selector) else selector
    with suppress(LookupError):
        return frame[selected_names(chosen, list(frame))]
    return frame.filter(items=[] if isinstance(chosen, slice) else np.atleast_1d(chosen).tolist())


def column_arguments(params: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of an estimator's arguments that list columns, such as ``monotonic_cst``."""
    given = {name: params.get(name) for name in _COLUMN_ARGUMENTS}
    return {name: value for name, value in given.items() if not isinstance(value, str | None)}


def selectors(reader: Any) -> list[Any]:
    """Return how one of :func:`column_readers` lists its columns, or nothing if its code does."""
    if isinstance(reader, ColumnTransformer):
        return [columns for _, _, columns in reader.transformers]
    return list(column_arguments(reader.get_params(deep=False)).values())


def is_positional(selector: Any) -> bool:
    """Return whether a selector has positions or a mask, rather than names or a function."""
    if isinstance(selector, slice):
        return any(isinstance(end, int) for end in (selector.start, selector.stop, selector.step))
    if callable(selector):
        return False
    items = [selector] if np.isscalar(selector) else selector
    return not all(isinstance(item, str) for item in items)


def selected_names(selector: Any, names: Sequence[str]) -> list[str]:
    """Apply a ``ColumnTransformer``'s names, positions, mask or slice to the column ``names``.

    Raises:
        LookupError: If it asks for a column that does not exist.

    Example:
        >>> selected_names([0, -1], ["ward", "age", "pulse"])
        ['ward', 'pulse']
    """
    columns = pd.Series(names, index=names)
    indexer = columns.iloc if is_positional(selector) else columns.loc
    key = selector if isinstance(selector, slice) else np.atleast_1d(selector).tolist()
    return list(indexer[key])


def _may_select(part: Any) -> bool:
    return (
        isinstance(part, ColumnTransformer | FunctionTransformer)
        or _library(part) not in _LIBRARIES
        or bool(column_arguments(part.get_params(deep=False)))
    )


def _is_transformer(part: Any) -> bool:
    return hasattr(part, "transform") and not hasattr(part, "predict")


def _library(part: Any) -> str:
    return type(part).__module__.partition(".")[0]


def _children(estimator: Any) -> Iterator[Any]:
    def find(value: Any) -> Iterator[Any]:
        if hasattr(value, "get_params") and not isinstance(value, type):
            yield value
        elif isinstance(value, dict | list | tuple):
            for item in value.values() if isinstance(value, dict) else value:
                yield from find(item)

    return find(estimator.get_params(deep=False))

"""Give a fitted teacher its categories in the spelling and dtype that it was fitted on.

A file does not say how the user read it, and a deployed site may have no file at all. The model
itself often does: encoders and boosters store their categories.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pandas as pd

from fedkd.data.schema.categories import category_name
from fedkd.models.teachers.fitted_columns import fitted_columns, model_behind

_FITTED_PARTS = {"steps", "transformers_", "best_estimator_", "calibrated_classifiers_"}
_FITTED_PARTS |= {"estimators_", "estimator_", "estimator", "_preprocessor"}


def known_categories(model: Any) -> list[list[Any]]:
    """Return the categories of each column for which the model or a part of it stores them."""
    model = model_behind(model)
    found = [own for own in _booster_categories(model).values() if own]
    for part in _fitted_parts(model):
        found += map(list, getattr(part, "categories_", None) or ())
    return found


def _fitted_parts(model: Any) -> Iterator[Any]:
    if isinstance(model, list | tuple):
        for item in model:
            yield from _fitted_parts(item)
    elif hasattr(model, "__dict__"):
        yield model
        for name in sorted(vars(model).keys() & _FITTED_PARTS):
            yield from _fitted_parts(vars(model)[name])


def _booster_categories(model: Any) -> dict[int, list[Any] | None]:
    """Return the position of each column that a booster needs as a ``category``, and its own."""
    model = getattr(model, "best_estimator_", model)
    booster = getattr(model, "booster_", None) or getattr(model, "get_booster", lambda: model)()
    if lists := getattr(booster, "pandas_categorical", None):  # LightGBM
        positions = booster.params.get("categorical_column", ())
        return dict(zip(positions, lists, strict=True)) if len(positions) == len(lists) else {}
    types = getattr(booster, "feature_types", None) or ()  # XGBoost
    found: dict[int, list[Any] | None] = {i: None for i, kind in enumerate(types) if kind == "c"}
    with suppress(AttributeError, TypeError, ValueError):  # Before 3.1, it stores only the codes.
        stored = booster.get_categories(export_to_arrow=True).to_arrow() if found else ()
        found |= {i: own.to_pylist() for i, (_, own) in enumerate(stored) if own is not None}
    return found


def respell(frame: pd.DataFrame, model: Any, *, has_parsed_gaps: bool) -> pd.DataFrame:
    """Replace each string that the model knows in another spelling, such as with a leading space.

    Args:
        frame: The model's columns.
        model: The fitted model.
        has_parsed_gaps: Whether a missing cell may have been a category such as "None".
    """
    lists = [[c for c in own if isinstance(c, str)] for own in known_categories(model)]
    spellings = [{category_name(c).casefold(): c for c in own} for own in lists]
    frame = frame.copy(deep=False)
    for name in frame.select_dtypes(exclude=["number", "bool", "datetime"]) if spellings else ():
        keys = {c: category_name(c).casefold() for c in frame[name].dropna().unique()}
        present = set(keys.values()) - {""}
        best = int(np.argmax([len(present.intersection(own)) for own in spellings]))
        known = spellings[best]
        if present.isdisjoint(known):
            continue
        others = {cell: key for cell, key in keys.items() if cell not in lists[best]}
        changes = {cell: known[key] for cell, key in others.items() if key and key in known}
        changes |= {cell: known.get("", np.nan) for cell, key in others.items() if not key}
        cells = frame[name].astype(object).replace(changes)
        frame[name] = cells.fillna(known[""]) if has_parsed_gaps and "" in known else cells
    return frame


def with_fitted_dtypes(frame: pd.DataFrame, model: Any) -> pd.DataFrame:
    """Give a booster's categorical columns their dtype. ``frame`` has its columns in its order."""
    model = model_behind(model)
    if len(fitted_columns(model)) != frame.shape[1]:
        return frame
    frame = frame.copy(deep=False)
    for position, known in _booster_categories(model).items():
        cells = frame.iloc[:, position]
        if known is not None:  # A category that it has never seen counts as missing.
            cells = cells.astype(object)
            cells = cells.where(cells.isin(known)).astype(pd.CategoricalDtype(known))
        frame.isetitem(position, cells.astype("category"))
    positions: Sequence[int] = getattr(model, "get_cat_feature_indices", tuple)()
    for position in positions:  # CatBoost takes only integers and strings.
        cells = frame.iloc[:, position]
        if cells.hasnans or cells.dtype.kind == "f":
            values = [np.nan if pd.isna(cell) else cell for cell in cells]
            frame.isetitem(position, [str(value).removesuffix(".0") for value in values])
    return frame

"""Give a fitted teacher the columns that it was fitted on, in that order.

scikit-learn refuses a DataFrame in another order, but LightGBM and many wrappers read it by
position, and predict nonsense without an error.
"""

import inspect
from collections.abc import Sequence
from functools import partial
from typing import Any

from fedkd.columns.dataframes import is_dataframe
from fedkd.columns.names import column_key

# In scikit-learn, LightGBM, CatBoost, and the boosters of LightGBM and XGBoost.
_NAME_ATTRIBUTES = (
    "feature_names_in_",
    "feature_name_",
    "feature_names_",
    "feature_name",
    "feature_names",
)
# LightGBM, CatBoost, XGBoost and fedkd number the columns of an array with these prefixes.
_ARRAY_PREFIXES = ("Column_", "", "f", "x")


def model_behind(teacher: Any) -> Any:
    """Return the model of a bound method such as ``model.predict_proba``, or else the teacher."""
    if inspect.ismethod(teacher):
        return teacher.__self__
    if isinstance(teacher, partial):
        return model_behind(teacher.func)
    if hasattr(teacher, "__wrapped__"):
        return model_behind(teacher.__wrapped__)
    return teacher


def fitted_columns(teacher: Any) -> list[str]:
    """Return the columns that a model or its bound method was fitted on, if it knows them."""
    model = model_behind(teacher)
    if (spec := getattr(model, "spec", None)) is not None and hasattr(spec, "input_type"):
        return list(spec.columns) if spec.input_type == "table" else []  # a fedkd student
    for attribute in _NAME_ATTRIBUTES:
        names = getattr(model, attribute, None)
        if names is not None:
            return list(map(str, names() if callable(names) else names))
    return []


def needed_columns(teacher: Any, available: Sequence[Any]) -> list[Any]:
    """Return the columns that a teacher reads, in its order and spelled as in ``available``.

    The result includes any that are not available. It is empty if the columns can only be matched
    by position, because the teacher was fitted on an array or the samples are one.
    """
    names = fitted_columns(teacher)
    by_key = {_key(name): name for name in available}
    spellings = {name: by_key[_key(name)] for name in names if _key(name) in by_key}
    spellings |= {str(name): name for name in available}
    is_unnamed = _are_numbered(names) or _are_numbered(available)
    if is_unnamed and len(names) == len(available) and spellings.keys().isdisjoint(names):
        return []
    optional = _dropped_columns(model_behind(teacher)) - spellings.keys()
    return [spellings.get(name, name) for name in names if name not in optional]


def select_columns(teacher: Any, samples: Any) -> tuple[Any, list[str]]:
    """Return the teacher's columns of a DataFrame in its order and spelling, and any it lacks.

    Other samples are returned as they are.
    """
    needed = needed_columns(teacher, list(samples.columns)) if is_dataframe(samples) else []
    missing = [name for name in needed if name not in samples.columns]
    if missing or not needed:
        return samples, missing
    own = {_key(name): name for name in fitted_columns(teacher)}
    exact = set(fitted_columns(teacher))
    headings = [name if str(name) in exact else own[_key(name)] for name in needed]
    return samples[needed].set_axis(headings, axis=1), []


def _key(heading: object) -> str:
    """Ignore letter case and spaces, which LightGBM stores as underscores."""
    return column_key(str(heading).replace("_", " "))


def _are_numbered(names: Sequence[Any]) -> bool:
    numbered = ([f"{prefix}{i}" for i in range(len(names))] for prefix in _ARRAY_PREFIXES)
    return list(map(str, names)) in numbered


def _dropped_columns(model: Any) -> set[str]:
    """Return the columns, such as an ID, that a leading ``ColumnTransformer`` does not need."""
    if hasattr(model, "best_estimator_"):
        return _dropped_columns(model.best_estimator_)
    if hasattr(model, "named_steps"):
        return _dropped_columns(model.steps[0][1])
    if not (hasattr(model, "transformers_") and hasattr(model, "feature_names_in_")):
        return set()
    from fedkd.models.tabular.selectors import selected_names  # noqa: PLC0415 (slow import)

    names = fitted_columns(model)
    used = (columns for _, step, columns in model.transformers_ if step != "drop")
    return set(names).difference(*(selected_names(columns, names) for columns in used))

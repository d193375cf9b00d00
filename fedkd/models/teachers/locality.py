"""Decide whether a teacher is known to compute on this machine.

fedkd does not read the user's code, so a function may be an outside service, and so may an object
of the user's own class or a pipeline with such a step. Only a model that consists of the classes of
well-known libraries, or a PyTorch module, is local.
"""

import inspect
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from torch import nn

LOCAL_PACKAGES = frozenset(
    {
        *("builtins", "numpy", "scipy", "pandas", "operator", "_operator", "re"),
        *("sklearn", "imblearn", "category_encoders", "feature_engine", "skrub", "interpret"),
        *("lightgbm", "xgboost", "catboost", "statsmodels", "sktime", "aeon", "nltk"),
        *("torch", "keras", "transformers", "peft", "setfit", "sentence_transformers", "fedkd"),
    }
)


def is_local(model: Any) -> bool:
    """Return whether a model, or the one whose method this is, has none of the user's own code.

    Example:
        >>> from sklearn.preprocessing import FunctionTransformer
        >>> from urllib.request import urlopen
        >>> is_local(FunctionTransformer(abs)), is_local(FunctionTransformer(urlopen))
        (True, False)
    """
    if inspect.ismethod(model):
        return _package(model.__func__) in LOCAL_PACKAGES and is_local(model.__self__)
    if isinstance(model, partial):
        return is_local(model.func) and all(map(is_local, _code_in([model.args, model.keywords])))
    if isinstance(model, nn.Module):
        return True
    if hasattr(model, "__wrapped__") or _package(model) not in LOCAL_PACKAGES:
        # A decorator copies the name of a library's function, but may run anything.
        return _is_library_function(model)
    has_params = hasattr(model, "get_params") and not isinstance(model, type)
    return all(map(is_local, _code_in(model.get_params(deep=False) if has_params else ())))


def _is_library_function(function: Any) -> bool:
    """Return whether a wrapped function is a library's own, whatever name it has copied."""
    namespace = getattr(function, "__globals__", {"__name__": type(function).__module__})
    return str(namespace.get("__name__")).partition(".")[0] in LOCAL_PACKAGES - {"builtins"}


def _package(value: Any) -> str:
    owner = value if inspect.isroutine(value) or isinstance(value, type) else type(value)
    return str(getattr(owner, "__module__", None) or "builtins").partition(".")[0]


def _code_in(value: Any) -> Iterator[Any]:
    """Yield the functions and estimators in a nest of arguments."""
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _code_in(item)
    elif callable(value) or any(hasattr(value, name) for name in ("fit", "transform", "predict")):
        yield value

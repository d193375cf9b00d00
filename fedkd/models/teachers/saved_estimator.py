"""Load an estimator that the user saved with joblib, pickle or skops."""

from functools import partial
from pathlib import Path
from typing import Any

from fedkd.errors import ModelError

ESTIMATOR_SUFFIXES = (".joblib", ".pkl", ".pickle", ".skops")
_METHODS = ("predict_proba", "decision_function", "predict")


def load_estimator(file: Path) -> Any:
    """Load the user's own fitted model, which predicts as it did when it was saved.

    Loading can run the file's code. A model of an earlier scikit-learn is converted.

    Raises:
        ModelError: If the file holds no fitted model, or its predictions might have changed.
    """
    import sklearn  # noqa: PLC0415  # slow to import

    from fedkd.models.tabular.estimator_upgrade import ConversionError  # noqa: PLC0415
    from fedkd.models.tabular.user_file import read_user_file  # noqa: PLC0415

    hint = (
        f"Fit it with scikit-learn {sklearn.__version__}, and save it again with `joblib.dump`. Or "
        "wrap it in a function that asks the model where it works, and pass that as the teacher."
    )
    error = partial(
        ModelError, key="teacher.name", value=str(file), code="unsupported_format", hint=hint
    )
    if {suffix.lower() for suffix in file.suffixes}.isdisjoint(ESTIMATOR_SUFFIXES):
        raise error(f"$key is the file $value, but must end in {', '.join(ESTIMATOR_SUFFIXES)}.")
    try:
        model = read_user_file(file)
    except ConversionError as cause:
        message = f"$key is $value, which may no longer predict as it did, because {cause}."
        raise error(message, code="library_version") from cause
    except Exception as cause:  # It depends on the classes in the file.
        if isinstance(cause, ModuleNotFoundError) and not str(cause.name).startswith("sklearn"):
            hint = f"Install that module, or add its directory to PYTHONPATH. {hint}"
        message = f"Cannot load $key $value ({type(cause).__name__}: {cause})."
        raise error(message, hint=hint) from cause
    kind = type(model).__name__
    if not _is_fitted(model):
        raise error(f"$key is $value, whose {kind} has not been fitted.")
    if isinstance(model, type) or not any(hasattr(model, name) for name in _METHODS):
        raise error(f"$key is $value, whose {kind} has none of the methods {', '.join(_METHODS)}.")
    return model


def _is_fitted(model: Any) -> bool:
    """Return False only if the model's library can tell that it has not been fitted."""
    from sklearn.exceptions import NotFittedError  # noqa: PLC0415  # slow to import
    from sklearn.utils.validation import check_is_fitted  # noqa: PLC0415

    library = type(model).__module__.partition(".")[0]
    if library == "catboost":
        return bool(model.is_fitted())
    if library in ("sklearn", "lightgbm", "xgboost") and hasattr(model, "fit"):
        try:
            check_is_fitted(model)
        except NotFittedError:
            return False
    return True

"""Load an estimator that the user saved with joblib, pickle or skops."""

from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from fedkd.errors import ModelError

ESTIMATOR_SUFFIXES = (".joblib", ".pkl", ".pickle", ".skops")


def load_estimator(file: Path) -> Any:
    """Load the user's own fitted pipeline, or raise :class:`ModelError`. This can run its code."""
    hint = "Save a fitted classifier with `joblib.dump`, in this version of scikit-learn. For any "
    hint += "other model, write a function, and set `model = 'callable'`."
    error = partial(
        ModelError, key="teacher.name", value=str(file), code="unsupported_format", hint=hint
    )
    if file.suffix not in ESTIMATOR_SUFFIXES:
        raise error(f"$key is the file $value, but must end in {', '.join(ESTIMATOR_SUFFIXES)}.")
    try:
        if file.suffix == ".skops":
            skops = import_module("skops.io")
            model = skops.load(file, trusted=skops.get_untrusted_types(file=file))
        else:
            model = import_module("joblib").load(file)
    except Exception as cause:  # It depends on the classes in the file.
        raise error(f"Cannot load $key $value ({type(cause).__name__}: {cause}).") from cause
    if not (hasattr(model, "predict_proba") and hasattr(model, "classes_")):
        raise error("$key is $value, which holds no fitted classifier with `predict_proba`.")
    return model

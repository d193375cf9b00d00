"""Teachers with scikit-learn's interface that are not built in, such as pipelines or XGBoost.

Like a module, such an estimator is known by the name of a registered function that returns it.
Only that function sets its arguments. They can name files and code, so no job or saved model may.
"""

from __future__ import annotations

import warnings
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.base import clone

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd._utils.user_code import find_function, short_name
from fedkd.errors import ModelError
from fedkd.models.serialization import corrupt_model_error

_KEY = "model.estimator"
_TOY_SAMPLES_PER_CLASS = 30


class OwnEstimator:
    """A registered estimator, which sees consecutive class indices even if a client lacks some.

    Args:
        name: The name of the function that returns it.
        seed: Any ``random_state`` that is not set.

    Raises:
        ModelError: If it predicts no probabilities, or cannot be built.
    """

    def __init__(self, name: str, seed: int = 0) -> None:
        self.name = name
        self.classes_: Int64Array = np.arange(0)
        try:
            self.inner = clone(find_function(name, _KEY)())
        except (TypeError, ValueError) as error:
            raise self._error(f"Cannot build $key $value. {error}") from error
        if not hasattr(self.inner, "predict_proba"):
            hint = "Wrap it in `CalibratedClassifierCV`."
            raise self._error("$key is $value, which has no `predict_proba`.", hint)
        for key, value in self.inner.get_params().items():
            if key.endswith("random_state") and value is None:
                self.inner.set_params(**{key: seed % 2**31})

    def fit(self, features: AnyArray, label: Int64Array) -> OwnEstimator:
        """Fit rows, shape (num_samples, num_features), and labels, shape (num_samples,)."""
        self.classes_, indices = np.unique(label, return_inverse=True)
        try:
            self.inner.fit(features, indices)
        except (TypeError, ValueError) as error:
            hint = "It gets an array of scaled numbers and one-hot categories, without names."
            raise self._error(f"Cannot fit $key $value. {error}", hint) from error
        return self

    def predict_proba(self, features: AnyArray) -> Float64Array:
        """Map rows, shape (num_samples, num_features), to the probabilities of ``classes_``."""
        return np.asarray(self.inner.predict_proba(features), np.float64)

    def check_saving(self) -> None:
        """Raise :class:`ModelError` if skops cannot save and load the unfitted estimator."""
        skops = import_module("skops.io")  # slow import
        try:
            data = skops.dumps(self.inner)
            skops.loads(data, trusted=skops.get_untrusted_types(data=data))
        except Exception as error:  # It depends on the estimator's own code.
            hint = "Replace lambdas and local classes with ones that can be imported."
            raise self._error(f"skops cannot save $key $value ({error}).", hint) from error

    @property
    def record(self) -> dict[str, Any]:
        """The metadata that :meth:`load` needs besides the skops file of ``inner``."""
        return {"name": self.name, "classes": self.classes_.tolist()}

    @classmethod
    def load(
        cls, file: Path, record: dict[str, Any], num_features: int, num_classes: int
    ) -> OwnEstimator:
        """Read a file with the types that skops trusts, or that a toy fit of the estimator has.

        The file thus cannot choose what is imported or fitted. Its arrays are not checked.
        """
        skops = import_module("skops.io")
        find_function(record["name"], _KEY)  # Its error says how to register the function.
        estimator = cls(record["name"])
        classes = np.intersect1d(record["classes"], np.arange(num_classes)).astype(np.int64)
        if classes.tolist() != record["classes"]:
            raise corrupt_model_error("estimator", file, "its classes are unknown")
        label = np.resize(classes, _TOY_SAMPLES_PER_CLASS * len(classes) + num_features)
        rows = np.random.default_rng(0).random((len(label), num_features), np.float32)
        with warnings.catch_warnings(action="ignore"):
            estimator.fit(rows, label)
        trusted = skops.get_untrusted_types(data=skops.dumps(estimator.inner))
        try:
            estimator.inner = skops.load(file, trusted=trusted)
        except Exception as error:  # An arbitrary state can make the libraries raise anything.
            raise corrupt_model_error("estimator", file, str(error)[:200].rstrip(".")) from error
        return estimator

    def _error(self, message: str, hint: str | None = None) -> ModelError:
        return ModelError(message, key=_KEY, value=short_name(self.name), hint=hint)

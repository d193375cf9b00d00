"""Teachers that are scikit-learn estimators, which each client fits on its own table."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from pydantic import Field, JsonValue
from sklearn import dummy, ensemble, linear_model, naive_bayes, neighbors, tree

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd.errors import ModelError, closest
from fedkd.models.base import EstimatorModel
from fedkd.models.determinism import single_thread
from fedkd.models.inputs import VectorInputs
from fedkd.models.serialization import read_metadata, save_classifier
from fedkd.models.tabular.preprocessing import TableEncoder

ESTIMATORS = {
    kind.__name__: kind
    for kind in (
        ensemble.HistGradientBoostingClassifier,
        ensemble.GradientBoostingClassifier,
        ensemble.RandomForestClassifier,
        ensemble.ExtraTreesClassifier,
        tree.DecisionTreeClassifier,
        linear_model.LogisticRegression,
        neighbors.KNeighborsClassifier,
        naive_bayes.GaussianNB,
    )
}
_FILE = "estimator.skops"
_MIN_PROBABILITY = 1e-6
_TRUSTED_TYPES = re.compile(r"sklearn\.[\w.]+(Tree|TreePredictor|Distance64)")


class SklearnTeacher(EstimatorModel):
    """A scikit-learn classifier for tables, such as gradient boosting, that each client trains."""

    input_types = ("table",)
    cpu_only = cheap_queries = True

    model: Literal["sklearn"] = "sklearn"
    estimator: str = Field(
        "HistGradientBoostingClassifier", description=f"One of {', '.join(ESTIMATORS)}."
    )
    params: dict[str, JsonValue] = Field(
        {}, description="Arguments of the estimator, as in { max_depth = 3 }."
    )

    def check_files(self) -> None:
        """Fit a toy dataset, since scikit-learn only validates its arguments in ``fit``."""
        self._fit(np.eye(20), np.arange(20) % 2, seed=0)

    def fit(
        self, inputs: Any, label: Int64Array, num_classes: int, *, public: Any, seed: int
    ) -> EstimatorClassifier:
        """Fit the preprocessing on the public rows, and the estimator on the private ones.

        Args:
            inputs: The client's private training samples.
            label: Their class indices, shape (num_samples,). Some classes may be absent.
            num_classes: Number of classes that the classifier must predict.
            public: The transfer set, for preprocessing that must not be fit on private data.
            seed: Seed for the estimator.
        """
        encoder = TableEncoder.fit(public)
        estimator = self._fit(encoder.transform(inputs), label, seed)
        return EstimatorClassifier(num_classes, encoder, estimator)

    def _fit(self, features: AnyArray, label: Int64Array, seed: int) -> Any:
        if self.estimator not in ESTIMATORS:
            message = f"$key must be one of {', '.join(ESTIMATORS)}, but it is $value."
            match = closest(self.estimator, ESTIMATORS)
            raise ModelError(message, key="model.estimator", value=self.estimator, suggestion=match)
        if len(np.unique(label)) == 1:  # most estimators refuse a single class
            return dummy.DummyClassifier().fit(features, label)
        estimator = ESTIMATORS[self.estimator]()
        params = estimator.get_params()
        for key in params.keys() & {"min_samples_leaf", "n_neighbors"}:
            params[key] = min(params[key], 1 + len(label) // 10)  # or small clients learn nothing
        params |= dict.fromkeys(params.keys() & {"random_state"}, seed % 2**32)
        try:
            with single_thread():
                return estimator.set_params(**params | self.params).fit(features, label)
        except (TypeError, ValueError) as error:
            message = f"Cannot fit {self.estimator} with $key = $value. {error}"
            raise ModelError(message, key="model.params", value=self.params) from error

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> EstimatorClassifier:
        """Load a saved estimator, refusing any type that the supported ones do not contain."""
        metadata = read_metadata(folder)
        skops = import_module("skops.io")  # slow import
        trusted = filter(_TRUSTED_TYPES.fullmatch, skops.get_untrusted_types(file=folder / _FILE))
        estimator = skops.load(folder / _FILE, trusted=list(trusted))
        encoder = TableEncoder.load(metadata.values)
        return EstimatorClassifier(len(metadata.class_names), encoder, estimator)


@dataclass(frozen=True)
class EstimatorClassifier:
    """Adapter from a fitted estimator to the ``Classifier`` protocol, without any weights."""

    num_classes: int
    encoder: TableEncoder
    estimator: Any
    module: torch.nn.Module = field(default_factory=torch.nn.Identity)
    eval_batch_size: int = 8192

    def featurize(self, samples: Any, /) -> VectorInputs:
        """Standardize, impute and one-hot encode table rows."""
        return VectorInputs(self.encoder.transform(samples))

    def logits(self, inputs: VectorInputs, indices: Int64Array) -> torch.Tensor:
        """Return log probabilities, shape (batch_size, num_classes), also for unseen classes.

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        probs = np.zeros((len(indices), self.num_classes))
        with single_thread():
            seen = self.estimator.predict_proba(inputs.values[indices])
        probs[:, self.estimator.classes_] = seen
        return torch.from_numpy(np.log(np.fmax(probs, _MIN_PROBABILITY)))

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the preprocessing as JSON and the estimator with skops."""
        save_classifier(self, folder, class_names, "sklearn", **self.encoder.model_dump())
        import_module("skops.io").dump(self.estimator, folder / _FILE)

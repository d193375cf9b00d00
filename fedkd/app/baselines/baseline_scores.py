"""Score further predictions on the test samples of a completed run."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays, read_json
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.bootstrap import (
    PAIRED_BOOTSTRAP_ERROR,
    compute_bootstrap_errors,
    make_bootstrap,
    paired_bootstrap_errors,
)
from fedkd.metrics.scores import (
    get_baseline_method,
    per_class_scores,
    regression_scores,
    score_by_client,
)
from fedkd.results.seed_result import SeedResult


class Scorer:
    """Computes rows of a result, whose intervals are paired with those of its students.

    Args:
        result: The result of the run.
        arrays: Its ``predictions.npz``, with the labels and the students' probabilities.
    """

    def __init__(self, result: SeedResult, arrays: Mapping[str, Any]) -> None:
        self._result = result
        self._arrays = arrays
        self._reference = get_baseline_method(list(result.methods))
        space = read_json(result.folder.root / "labels.json")
        points = space["coordinates"]
        self.bootstrap = make_bootstrap(
            arrays["y_true"],
            np.asarray(space["cost"]),
            None if points is None else np.asarray(points),
            groups=arrays.get("groups"),
            target=arrays.get("target"),
            positive=result.positive,
        )

    def probs(self, key: str) -> Float64Array:
        """Return a model's stored probabilities, shape (num_samples, num_classes)."""
        return np.asarray(self._arrays[f"probs/{key}"], np.float64)

    def score(self, probs: Float64Array) -> dict[str, Any]:
        """Score probabilities of shape (num_samples, num_classes), in total and by client."""
        test = self.bootstrap
        return score_by_client(
            probs,
            test.y_true,
            self._arrays["client"],
            list(self._result.clients),
            cost=test.cost,
            coordinates=test.coordinates,
            target=test.target,
            positive=test.positive,
        )

    def score_with_errors(self, models: Mapping[str, Float64Array]) -> dict[str, dict[str, Any]]:
        """Add intervals to the scores of each model's probabilities (num_samples, num_classes)."""
        paired = {self._reference: self.probs(self._reference), **models}
        errors = compute_bootstrap_errors(paired, [self._reference], self.bootstrap)
        return {key: self.score(probs) | errors[key] for key, probs in models.items()}

    def per_class(self, probs: Float64Array) -> dict[str, dict[str, float]]:
        """Score each class, given probabilities of shape (num_samples, num_classes)."""
        names = self._result.class_names
        return per_class_scores(self.bootstrap.y_true, probs.argmax(axis=1), names)

    def score_mean(self, runs: Sequence[RunDirectory]) -> dict[str, Any]:
        """Return the MAE and RMSE of predicting a continuous target's training mean.

        Args:
            runs: The run itself or its folds, each of which has its own mean.
        """
        truths: list[Any] = [read_arrays(run.test_labels) for run in runs]
        residuals = np.concatenate([truth["target_mean"] - truth["target"] for truth in truths])

        def score(values: Float64Array) -> dict[str, Any]:
            return regression_scores(np.ones((len(values), 1)), values, np.zeros(1))

        owner = self._arrays["client"]
        parts = {name: residuals[owner == index] for index, name in enumerate(self._result.clients)}
        scores = score(residuals)
        scores["clients"] = {name: score(part) for name, part in parts.items() if len(part)}
        scores[PAIRED_BOOTSTRAP_ERROR] = paired_bootstrap_errors(
            self.bootstrap.replicate_regression(residuals),
            self.bootstrap.replicate(self.probs(self._reference)),
        )
        return scores

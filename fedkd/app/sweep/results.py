"""Sweep results: trial ranking, significance tests and the Pareto front."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from html import escape
from pathlib import Path
from typing import Any

import pandas as pd
from matplotlib.figure import Figure

from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.app.report.formatting import format_interval
from fedkd.app.report.metrics import Metric, MetricStats, aggregate_seeds, compare_to_baseline
from fedkd.app.scenario.sharing import PathMask
from fedkd.app.sweep.curves import PrivacyCurves
from fedkd.app.sweep.evaluation import TrialResult
from fedkd.app.sweep.figure import FIGURE_NAME, make_figure
from fedkd.app.sweep.points import Trial, to_toml
from fedkd.errors import ArgumentError
from fedkd.metrics.intervals import holm_correction

SIGNIFICANCE_LEVEL = 0.05
TIE_TOLERANCE = 0.01  # Smaller relative differences in cost are ignored.
TEST_ACCURACY = "test/accuracy"


def size_metric(name: str) -> str:
    """Return the name under which the number of samples behind a metric is recorded."""
    return f"{name.partition('/')[0]}/num_samples"


@dataclass(frozen=True)
class EvaluatedTrial:
    """A trial and its result. A failed trial has an error instead of metrics."""

    trial: Trial
    result: TrialResult


@dataclass(frozen=True)
class SweepResults:
    """The evaluated trials of a sweep, in grid order. Notebooks display its table and any plot.

    Attributes:
        scenario: Scenario name.
        folder: Output directory of the sweep.
        keys: Swept scenario keys.
        metrics: The objective followed by the candidate trade-off metrics, by name.
        method: Index of the method whose student is evaluated.
        curves: The privacy-utility curves of a sweep over epsilon, which has no best trial.
    """

    scenario: str
    folder: Path
    keys: tuple[str, ...]
    seeds: tuple[int, ...]
    metrics: Mapping[str, Metric]
    method: int
    trials: tuple[EvaluatedTrial, ...]
    curves: PrivacyCurves | None = None

    @property
    def report(self) -> Path:
        """Path of ``report.html``."""
        return self.folder / "report.html"

    @property
    def table(self) -> pd.DataFrame:
        """One row per model and epsilon for a sweep over epsilon, else per trial, best first."""
        if self.curves:
            return self.curves.to_frame()
        rows = {
            index + 1: {**self.trials[index].trial.params}
            | {name: self.mean(index, name) for name in self.shown_metrics}
            for index in self.ranking
        }
        return pd.DataFrame.from_dict(rows, orient="index").rename_axis("trial")

    def plot(self) -> Figure:
        """Return the privacy-utility plot as a matplotlib figure, to restyle or save.

        Raises:
            ArgumentError: If the sweep does not vary epsilon.
        """
        if self.curves is None:
            message = "Only a sweep over $key has this plot. See the report for the others."
            raise ArgumentError(message, key="privacy.epsilon")
        return make_figure(self.curves)

    def __repr__(self) -> str:
        table = self.table.to_string(float_format="{:.4g}".format, max_rows=40)
        return f"{table}\nReport: {self.report}"

    def _repr_html_(self) -> str:
        html: str = self.table.to_html(float_format="{:.3f}".format, max_rows=40)
        if self.curves:
            image = b64encode((self.folder / f"{FIGURE_NAME}.png").read_bytes()).decode()
            html = f'<img src="data:image/png;base64,{image}" width="480" alt="Plot">{html}'
        return f"{html}<p>Report: {escape(str(self.report))}</p>"

    @property
    def objective(self) -> str:
        """The name of the metric that ranks the trials."""
        return next(iter(self.metrics))

    @cached_property
    def cost_metric(self) -> str:
        """The Pareto front's cost metric: the first that varies across trials, or else the last."""
        _, *costs = self.metrics
        return next(filter(self.varies, costs), costs[-1])

    def varies(self, name: str) -> bool:
        """Return whether the metric ``name`` differs across trials, beyond a relative tolerance."""
        means = [self.mean(index, name) for index in self.ranking]
        values = [mean for mean in means if mean is not None]
        return bool(values) and max(values) - min(values) > TIE_TOLERANCE * max(map(abs, values))

    @property
    def compared_metrics(self) -> dict[str, Metric]:
        """The objective and the trade-off metric, by name."""
        return {name: self.metrics[name] for name in (self.objective, self.cost_metric)}

    @cached_property
    def shown_metrics(self) -> dict[str, Metric]:
        """The compared metrics and any test accuracy, which does not affect the ranking."""
        if all(self.mean(index, TEST_ACCURACY) is None for index in self.ranking):
            return self.compared_metrics
        return self.compared_metrics | {TEST_ACCURACY: Metric("Test accuracy", True, "test acc")}

    @property
    def objective_is_fraction(self) -> bool:
        """Whether the objective lies between 0 and 1."""
        return self.objective.endswith(("/agreement", "/accuracy", "/macro_f1", "/diversity"))

    @property
    def uses_test_set(self) -> bool:
        """Whether the objective or the trade-off metric is computed on the test set."""
        return self.objective.startswith("test/")

    def get_stats(self, trial_index: int, name: str) -> MetricStats:
        """Aggregate metric ``name`` of trial ``trial_index`` over seeds, for the sweep's method."""
        result = self.trials[trial_index].result
        return aggregate_seeds([result.score(seed, self.method, name) for seed in self.seeds])

    def cells(self, trial_index: int) -> list[str]:
        """Format the parameters and shown metrics of trial ``trial_index`` as table cells."""
        params = self.trials[trial_index].trial.params
        return [to_toml(params[key]) for key in self.keys] + [
            format_interval(self.get_stats(trial_index, name).interval, metric.decimals)
            for name, metric in self.shown_metrics.items()
        ]

    def mean(self, trial_index: int, name: str) -> float | None:
        """Return the mean over seeds of metric ``name`` in trial ``trial_index``.

        It is None if any seed lacks the metric.
        """
        stats = self.get_stats(trial_index, name)
        if stats.interval is None or None in stats.values:
            return None
        return stats.interval.mean

    @cached_property
    def ranking(self) -> list[int]:
        """Indices of the trials that completed all seeds, from best to worst."""
        losses = self._losses(self.objective)
        return sorted(losses, key=lambda index: (losses[index], index))

    @cached_property
    def tied_with_best(self) -> list[int]:
        """Indices of other trials not significantly worse than the best (paired test, Holm)."""
        best, *others = self.ranking or [0]
        top = self.get_stats(best, self.objective)
        differences = [compare_to_baseline(self.get_stats(n, self.objective), top) for n in others]
        p_values = holm_correction([1.0 if d is None else d.p_value for d in differences])
        return [n for n, p in zip(others, p_values, strict=True) if p > SIGNIFICANCE_LEVEL]

    @cached_property
    def pareto_front(self) -> list[int]:
        """Indices of the Pareto-optimal trials, ordered by increasing cost."""
        costs, losses = self._losses(self.cost_metric), self._losses(self.objective)
        front: list[int] = []
        for index in sorted(costs.keys() & losses.keys(), key=lambda n: (costs[n], losses[n], n)):
            if not front or losses[index] < losses[front[-1]]:
                front.append(index)
        return front

    def _losses(self, name: str) -> dict[int, float]:
        """Return a metric's mean by trial index, negated if higher is better."""
        sign = -1 if self.metrics[name].higher_is_better else 1
        means = {index: self.mean(index, name) for index in range(len(self.trials))}
        return {index: sign * mean for index, mean in means.items() if mean is not None}

    @cached_property
    def method_name(self) -> str:
        """The name of the student that the sweep scores, or its method type if trials differ."""
        keys = [tuple(seed) for entry in self.trials for seed in entry.result.seeds.values()]
        names = {students[self.method] for students in keys if self.method < len(students)}
        method = self.trials[0].trial.scenario.method[self.method]
        return names.pop() if len(names) == 1 else method.name

    def shareable(self) -> SweepResults:
        """Return a copy for files, without local paths in parameters and without error messages."""
        mask = PathMask(self.trials[0].trial.scenario.run.input_dir)
        trials = tuple(
            EvaluatedTrial(
                replace(entry.trial, params=mask.apply(entry.trial.params)),
                replace(entry.result, error=entry.result.error_kind),
            )
            for entry in self.trials
        )
        return replace(self, trials=trials)

    def to_dict(self) -> dict[str, Any]:
        """Return the JSON-serializable contents of ``sweep.json``."""
        ranking = {
            "best": next(iter(self.ranking), None),
            "tied_with_best": self.tied_with_best,
            "pareto_front": self.pareto_front,
        }
        return {
            VERSION_KEY: FORMAT_VERSION,
            "scenario": self.scenario,
            "objective": self.objective,
            "tradeoff_metric": self.cost_metric,
            "uses_test_set": self.uses_test_set,
            "method_index": self.method,
            "seeds": list(self.seeds),
            **({} if self.curves else ranking),
            "trials": [self._trial_to_dict(entry) for entry in self.trials],
        }

    def _trial_to_dict(self, entry: EvaluatedTrial) -> dict[str, Any]:
        scenario = entry.trial.scenario
        result = entry.result
        return {
            "params": dict(entry.trial.params),
            "config_hash": scenario.config_hash,
            "seeds": {str(seed): students for seed, students in result.seeds.items()},
            "error": result.error,
        }

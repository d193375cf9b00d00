"""The test scores of a sweep's trials."""

import math
from base64 import b64encode
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from html import escape
from pathlib import Path
from typing import Any

import pandas as pd
from matplotlib.figure import Figure

from fedkd._utils.files import read_json_or_none
from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.app.report.algorithm_table import table_to_dict
from fedkd.app.report.history import history_frame, load_history
from fedkd.app.report.metrics import Metric, aggregate_seeds
from fedkd.app.report.sections.algorithms import Comparison, draw_curves, figure_size
from fedkd.app.scenario.sharing import PathMask
from fedkd.app.sweep.curves import PrivacyCurves
from fedkd.app.sweep.figure import make_figure
from fedkd.app.sweep.grid_curves import GridCurves, ModelScores, read_grid_curves
from fedkd.app.sweep.points import Trial
from fedkd.app.sweep.trial_scores import TrialResult
from fedkd.errors import ArgumentError
from fedkd.results.formatting import shorten
from fedkd.results.seed_warnings import find_upper_bound

_MAX_TITLE_LENGTH = 36


@dataclass(frozen=True)
class EvaluatedTrial:
    """A trial and its result. A failed trial has an error instead of metrics."""

    trial: Trial
    result: TrialResult


@dataclass(frozen=True)
class SweepResults:
    """The evaluated trials of a sweep, in grid order. Notebooks display its table and plot.

    Attributes:
        scenario: Scenario name.
        folder: Output directory of the sweep.
        keys: Swept scenario keys.
        metrics: The test metrics, by names such as "test/accuracy".
        objective: Name of the plotted metric.
        curves: The privacy-utility curves of a sweep over epsilon.
        comparisons: If the trials compare algorithms, each completed one's table and rounds, by
            its number.
    """

    scenario: str
    folder: Path
    keys: tuple[str, ...]
    seeds: tuple[int, ...]
    metrics: Mapping[str, Metric]
    objective: str
    trials: tuple[EvaluatedTrial, ...]
    curves: PrivacyCurves | None = None
    comparisons: Mapping[int, Comparison] = field(default_factory=dict)

    @property
    def report(self) -> Path:
        """Path of ``report.html``."""
        return self.folder / "report.html"

    @property
    def upper_bound(self) -> str:
        """Why any trial's scores are only upper bounds on the quality, or "" if all are fair."""
        folders = (folder for entry in self.trials for folder in entry.trial.folders)
        manifests = (read_json_or_none(folder.manifest) or {} for folder in folders)
        reasons = (find_upper_bound(values.get("warning_codes", {})) for values in manifests)
        return next(filter(None, reasons), "")

    @property
    def table(self) -> pd.DataFrame:
        """Mean test scores: a row per model and trial, or per model and epsilon if that varies.

        With several seeds, a column such as "test/accuracy_std" has the standard deviation.
        A column ``note`` marks any LELP row whose student is that of ``kd``.
        If the trials compare algorithms, the rows and columns are those of each run's ``table``.
        """
        table = self._tabulate()
        return table.rename_axis(columns="upper bound") if self.upper_bound else table

    def _tabulate(self) -> pd.DataFrame:
        if self.curves:
            return self.curves.to_frame()
        if self.comparisons:
            return pd.DataFrame(
                {"trial": number, **self.trial(number).params, "name": row.name, **row.to_record()}
                for number, comparison in self.comparisons.items()
                for row in comparison.rows
            )
        rows = []
        for scores in self.model_scores():
            row = {"trial": scores.number, **scores.trial.params, "model": scores.model}
            for name, stats in scores.metrics.items():
                row[name] = stats.interval.mean if stats.interval else math.nan
                if len(self.seeds) > 1:
                    std = stats.interval.std if stats.interval else None
                    row[f"{name}_std"] = math.nan if std is None else std
            rows.append(row | {"note": scores.note} if scores.note else row)
        return pd.DataFrame(rows)

    @property
    def history(self) -> pd.DataFrame:
        """The ``history`` of each completed run, with the number of its ``trial`` in the table."""
        frames = (
            history_frame(load_history(entry.trial.folders)).assign(trial=number)
            for number, entry in enumerate(self.trials, 1)
            if not entry.result.error
        )
        return pd.concat(frames, ignore_index=True)

    def trial(self, number: int) -> Trial:
        """Return the trial with this ``number``, which counts from 1."""
        return self.trials[number - 1].trial

    def titled_comparisons(self) -> dict[str, Comparison]:
        """Return the ``comparisons`` by a short title, for their panels in the plot."""
        titles = (
            f"{n}: {shorten(self.trial(n).name, _MAX_TITLE_LENGTH)}" for n in self.comparisons
        )
        return dict(zip(titles, self.comparisons.values(), strict=True))

    @property
    def grid_curves(self) -> GridCurves | None:
        """The plotted metric of each model over the swept keys, or None if no model has it."""
        scores = list(self.model_scores())
        if not any(row.metrics[self.objective].interval for row in scores):
            return None
        return read_grid_curves(scores, self.objective, self.metrics[self.objective], self.seeds)

    def plot(self) -> Figure:
        """Return the figure of each model's score against the swept key, to restyle or save.

        Raises:
            ArgumentError: If the algorithms leave no model that could be scored.
        """
        curves = self.curves or self.shareable().grid_curves
        if curves is None:
            message = "There is nothing to plot, because no $key left a model with test scores."
            raise ArgumentError(message, key="algorithm")
        return make_figure(curves)

    def plot_rounds(self) -> Figure:
        """Return the accuracy of each algorithm after each round, with a row of panels per trial.

        Raises:
            ArgumentError: If the trials do not compare algorithms.
        """
        if not self.comparisons:
            message = "Only trials that list several $key tables have this plot. Use `history`."
            raise ArgumentError(message, key="algorithm")
        comparisons = self.titled_comparisons()
        figure = Figure(figsize=figure_size(comparisons), layout="constrained")
        draw_curves(comparisons, figure)
        return figure

    def __repr__(self) -> str:
        table = self.table.to_string(float_format="{:.4g}".format, max_rows=40)
        return f"{table}\nReport: {self.report}"

    def _repr_html_(self) -> str:
        html: str = self.table.to_html(float_format="{:.3f}".format, max_rows=40)
        if curves := self.curves or self.grid_curves:
            image = b64encode((self.folder / f"{curves.file_name}.png").read_bytes()).decode()
            html = f'<img src="data:image/png;base64,{image}" width="480" alt="Plot">{html}'
        return f"{html}<p>Report: {escape(str(self.report))}</p>"

    def model_scores(self) -> Iterator[ModelScores]:
        """Yield the scores of each student and baseline of each completed trial, in grid order."""
        for number, entry in enumerate(self.trials, 1):
            seeds = [entry.result.seeds.get(seed, {}) for seed in self.seeds]
            for model in dict.fromkeys(key for models in seeds for key in models):
                scores = [models.get(model, {}) for models in seeds]
                stats = {
                    name: aggregate_seeds([s.get(name) for s in scores]) for name in self.metrics
                }
                kind = entry.result.baselines.get(model, "method")
                note = entry.result.fallbacks.get(model, "")
                yield ModelScores(number, entry.trial, model, kind, stats, note)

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
        return {
            VERSION_KEY: FORMAT_VERSION,
            "scenario": self.scenario,
            "objective": self.objective,
            "seeds": list(self.seeds),
            "trials": [self._trial_to_dict(entry) for entry in self.trials],
            "tables": {str(n): table_to_dict(c.rows) for n, c in self.comparisons.items()},
        }

    def _trial_to_dict(self, entry: EvaluatedTrial) -> dict[str, Any]:
        scenario = entry.trial.scenario
        result = entry.result
        return {
            "params": dict(entry.trial.params),
            "config_hash": scenario.folder().name,
            "seeds": {str(seed): models for seed, models in result.seeds.items()},
            "error": result.error,
        }

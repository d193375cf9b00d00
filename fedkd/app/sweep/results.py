"""The test scores of a sweep's trials."""

from __future__ import annotations

import math
from base64 import b64encode
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from html import escape
from pathlib import Path
from typing import Any

import pandas as pd
from matplotlib.figure import Figure

from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.app.report.metrics import Metric, MetricStats, aggregate_seeds
from fedkd.app.scenario.sharing import PathMask
from fedkd.app.sweep.curves import PrivacyCurves
from fedkd.app.sweep.evaluation import TrialResult
from fedkd.app.sweep.figure import FIGURE_NAME, make_figure
from fedkd.app.sweep.points import Trial
from fedkd.errors import ArgumentError


@dataclass(frozen=True)
class EvaluatedTrial:
    """A trial and its result. A failed trial has an error instead of metrics."""

    trial: Trial
    result: TrialResult


@dataclass(frozen=True)
class StudentScores:
    """One student's metrics over the seeds of a trial, whose ``number`` counts from 1."""

    number: int
    trial: Trial
    student: str
    metrics: Mapping[str, MetricStats]


@dataclass(frozen=True)
class SweepResults:
    """The evaluated trials of a sweep, in grid order. Notebooks display its table and any plot.

    Attributes:
        scenario: Scenario name.
        folder: Output directory of the sweep.
        keys: Swept scenario keys.
        metrics: The test metrics, by names such as "test/accuracy".
        objective: Name of the plotted metric.
        curves: The privacy-utility curves of a sweep over epsilon.
    """

    scenario: str
    folder: Path
    keys: tuple[str, ...]
    seeds: tuple[int, ...]
    metrics: Mapping[str, Metric]
    objective: str
    trials: tuple[EvaluatedTrial, ...]
    curves: PrivacyCurves | None = None

    @property
    def report(self) -> Path:
        """Path of ``report.html``."""
        return self.folder / "report.html"

    @property
    def table(self) -> pd.DataFrame:
        """Mean test scores: a row per model and trial, or per model and epsilon if that varies."""
        if self.curves:
            return self.curves.to_frame()
        rows = []
        for scores in self.student_scores():
            row = {"trial": scores.number, **scores.trial.params, "model": scores.student}
            for name, stats in scores.metrics.items():
                row[name] = stats.interval.mean if stats.interval else math.nan
            rows.append(row)
        return pd.DataFrame(rows)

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

    def student_scores(self) -> Iterator[StudentScores]:
        """Yield the scores of each student of each completed trial, in grid order."""
        for number, entry in enumerate(self.trials, 1):
            seeds = [entry.result.seeds.get(seed, {}) for seed in self.seeds]
            for student in dict.fromkeys(key for students in seeds for key in students):
                scores = [students.get(student, {}) for students in seeds]
                stats = {
                    name: aggregate_seeds([s.get(name) for s in scores]) for name in self.metrics
                }
                yield StudentScores(number, entry.trial, student, stats)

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

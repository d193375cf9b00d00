"""The curves of a sweep over keys other than epsilon: one on the axis, and panels for the rest."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from fedkd.app.report.metrics import Metric, MetricStats
from fedkd.app.sweep.curves import CurvePoint, Curves, PointKind
from fedkd.app.sweep.points import Trial, format_params, to_toml
from fedkd.results.seed_result import CLIENTS_PREFIX

MAX_PANELS = 12  # More would not fit on two pages of a paper.
_MIN_RELATIVE_GAP = 0.4  # of an even spacing. Below it, the markers of two values would mingle.


@dataclass(frozen=True)
class ModelScores:
    """The metrics of a student or baseline over the seeds of a trial.

    Attributes:
        number: The number of the trial, which counts from 1.
        trial: Its parameters and scenario.
        model: The model's name in the results.
        kind: "reference" is a baseline without DP, in a trial whose students have DP.
        metrics: Its test metrics, by names such as "test/accuracy".
        note: Says in how many seeds LELP fell back to ``kd``, if in any.
    """

    number: int
    trial: Trial
    model: str
    kind: PointKind
    metrics: Mapping[str, MetricStats]
    note: str = ""


@dataclass(frozen=True)
class GridCurves(Curves):
    """The test score of each student and baseline over one swept key.

    A point's ``x`` is its position on the axis, from 0 to 1.

    Attributes:
        key: The key on the horizontal axis.
        labels: The value of that key at each position, as text.
        scale: How the values are spaced: "linear", "log scale" or "not to scale" for numbers, and
            "categories" for anything else.
        scores: The models of each trial, under their full names.
    """

    key: str
    labels: Mapping[float, str]
    scale: str
    scores: Sequence[ModelScores]

    file_name = "scores"

    @property
    def is_ordered(self) -> bool:
        """Whether the values are numbers, so that a line between them means something."""
        return self.scale != "categories"

    @property
    def panels(self) -> dict[str, str]:
        """The axis title of the first ``MAX_PANELS`` settings of the other keys."""
        is_plain = self.scale in ("linear", "categories")
        title = self.key if is_plain else f"{self.key} ({self.scale})"
        settings = dict.fromkeys(point.setting for point in self.points)
        return dict.fromkeys(list(settings)[:MAX_PANELS], title)

    def ticks(self, setting: str) -> dict[float, str]:
        """Return all swept values, so that the panels align even if a trial failed."""
        return dict(self.labels)

    def columns(self, setting: str) -> dict[float, str]:
        """Return the heading of each swept value."""
        return {x: f"{self.key.rpartition('.')[2]} = {label}" for x, label in self.labels.items()}

    def to_frame(self) -> pd.DataFrame:
        """Return a row per trial and model, with the mean, spread and value in each seed."""
        rows = []
        for row in self.scores:
            stats = row.metrics[f"test/{self.metric_name}"]
            if stats.interval:
                params = row.trial.params.items()
                values = zip(self.seeds, stats.values, strict=True)
                rows.append(
                    {key: value if np.isscalar(value) else to_toml(value) for key, value in params}
                    | {"model": row.model, "kind": row.kind, "metric": self.metric_name}
                    | {"mean": stats.interval.mean, "std": stats.interval.std}
                    | {f"seed {seed}": value for seed, value in values}
                    | ({"note": row.note} if row.note else {})
                )
        return pd.DataFrame(rows)


def read_grid_curves(
    scores: Sequence[ModelScores], objective: str, metric: Metric, seeds: tuple[int, ...]
) -> GridCurves:
    """Arrange the scores of the completed trials as curves.

    The axis has the numeric key with the most values, or else any key with the most. Of equal
    keys, the last is taken.

    Args:
        scores: The models of each trial, in grid order.
        objective: The metric to plot, such as "test/accuracy".
        metric: Its title and direction.
        seeds: The seeds, in the order of each score's values.
    """
    # Tables and lists cannot be hashed, so values are told apart by their text.
    grid = {
        key: {to_toml(row.trial.params[key]): row.trial.params[key] for row in scores}
        for key in scores[0].trial.params
    }
    key = max(reversed(grid), key=lambda k: (_is_numeric(list(grid[k].values())), len(grid[k])))
    values = list(grid[key].values())
    scale, xs = _place(values)
    positions = dict(zip(grid[key], xs, strict=True))
    points = []
    for row, name in zip(scores, _curve_names(scores), strict=True):
        if row.metrics[objective].interval:
            others = {k: value for k, value in row.trial.params.items() if k != key}
            x = positions[to_toml(row.trial.params[key])]
            stats = row.metrics[objective]
            setting = format_params(others)
            points.append(CurvePoint(setting, name, row.kind, x, True, stats, row.note))
    labels = dict(sorted(zip(xs, map(_format_value, values), strict=True)))
    name = objective.removeprefix("test/")
    return GridCurves(name, metric, seeds, tuple(points), key, labels, scale, scores)


def _is_numeric(values: Sequence[Any]) -> bool:
    """Return whether there are several values, and all of them are finite numbers."""
    return len(values) > 1 and all(
        isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
        for value in values
    )


def _place(values: Sequence[Any]) -> tuple[str, list[float]]:
    """Return the first scale that keeps the values apart, and their positions from 0 to 1."""
    even = np.linspace(0, 1, len(values))
    if not _is_numeric(values):
        return "categories", even.tolist() if len(values) > 1 else [0.5]
    scales = {"linear": np.array(values, float)}
    if min(values) > 0:
        scales["log scale"] = np.log(values)
    for scale, numbers in scales.items():
        positions = (numbers - numbers.min()) / np.ptp(numbers)
        if np.diff(np.sort(positions)).min() >= _MIN_RELATIVE_GAP * even[1]:
            return scale, positions.tolist()
    return "not to scale", even[np.argsort(np.argsort(values))].tolist()


def _format_value(value: Any) -> str:
    """Format a value for an axis: as TOML, but without quotes or the braces of a table."""
    if isinstance(value, Mapping) and value:
        return ", ".join(f"{key}={_format_value(item)}" for key, item in value.items())
    return value if isinstance(value, str) else to_toml(value)


def _curve_names(scores: Sequence[ModelScores]) -> list[str]:
    """Name each row's curve, leaving out the parts of a student's name that the grid changes.

    A sweep over a method's weights renames "knot/sum/size" to "knot/sum/bias". Both are the same
    table of the scenario, and so form the curve "knot/sum".
    """
    trials: dict[int, list[str]] = {}
    for row in scores:
        if row.kind == "method":
            trials.setdefault(row.number, []).append(row.model)
    if len(set(map(len, trials.values()))) != 1:
        return [row.model for row in scores]
    shared = []
    for names in zip(*trials.values(), strict=True):
        first, *others = (name.split("/") for name in names)
        is_student = not names[0].startswith(CLIENTS_PREFIX)
        is_same_method = is_student and all(parts[0] == first[0] for parts in others)
        common = [part for part in first if all(part in parts for parts in others)]
        shared.append("/".join(common) if is_same_method else "")
    renamed = {
        (number, name): common
        for number, names in trials.items()
        for name, common in zip(names, shared, strict=True)
        if common and shared.count(common) == 1
    }
    return [renamed.get((row.number, row.model), row.model) for row in scores]

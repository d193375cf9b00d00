"""The privacy-utility table and chart of a sweep whose trials differ in privacy settings."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from fedkd.app.report.charts.scatter import Point, draw_scatter
from fedkd.app.report.charts.svg import BLUE, GREY, ORANGE
from fedkd.app.report.formatting import format_interval
from fedkd.app.report.layout import SvgFigure
from fedkd.app.report.metrics import aggregate_seeds
from fedkd.app.report.results import SeedResult, load_results, seed_guarantee
from fedkd.app.scenario.config import Scenario
from fedkd.app.sweep.results import SweepResults
from fedkd.federation.privacy.description import mechanism_label
from fedkd.federation.privacy.guarantee import weakest_guarantee
from fedkd.metrics.intervals import Interval

METRIC_TITLES = {
    "accuracy": "Accuracy",
    "semantic_distance": "SemD",
    "epsilon": "Epsilon",
    "label_tv": "Label inference TV",
    "member_auc": "Membership AUC",
}
_COLORS = {"record": BLUE, "person": BLUE, "client": ORANGE, None: GREY}


@dataclass(frozen=True)
class PrivacyUtility:
    """Test metrics, privacy cost and audited leakage of one trial.

    Attributes:
        unit: The privacy unit that holds for every client and seed; None without a guarantee.
        metrics: An interval over seeds, or None, for each key of ``METRIC_TITLES``.
    """

    unit: str | None
    metrics: Mapping[str, Interval | None]

    def cells(self) -> list[str]:
        """Format the trial's unit of privacy, epsilon and other metrics as table cells."""
        cells = {name: format_interval(interval) for name, interval in self.metrics.items()}
        epsilon = self.metrics["epsilon"]
        cells["epsilon"] = f"{epsilon.mean:.3g}" if epsilon else "none"
        return [self.unit or "none", *cells.values()]


def privacy_utility(results: Sequence[SeedResult], method: int = 0) -> PrivacyUtility:
    """Average a trial's accuracy and privacy metrics over seeds, for method number ``method``."""
    guarantees = [seed_guarantee(result.folder) for result in results]
    unit = weakest_guarantee(guarantees).unit
    seeds = [
        {**list(result.methods.values())[method], **_leakage(result), **(vars(dp) if unit else {})}
        for result, dp in zip(results, guarantees, strict=True)
    ]
    metrics = {
        name: aggregate_seeds([s.get(name) for s in seeds]).interval for name in METRIC_TITLES
    }
    return PrivacyUtility(unit, metrics)


def privacy_section(results: SweepResults) -> dict[str, Any] | None:
    """Build the privacy-utility section; None without test accuracy or if privacy is not swept."""
    scenarios = {n + 1: results.trials[n].trial.scenario for n in sorted(results.ranking)}
    first = next(iter(scenarios.values()))
    has_accuracy = isinstance(first, Scenario) and first.data.has_test_set
    if not has_accuracy or all(other.privacy == first.privacy for other in scenarios.values()):
        return None
    points = {}
    rows = []
    for number, scenario in scenarios.items():
        seeds = [load_results(scenario.folder(seed))[0] for seed in results.seeds]
        point = privacy_utility(seeds, results.method)
        mechanism = scenario.plan.privacy.mechanism.name if scenario.plan.privacy else "none"
        points[f"{number} {mechanism}"] = point
        rows.append([str(number), mechanism_label(mechanism), *point.cells()])
    audited = any(point.metrics["member_auc"] for point in points.values())
    costs = ("epsilon", "member_auc") if audited else ("epsilon",)
    panels = [
        _draw_panel(points, cost, score)
        for score in ("accuracy", "semantic_distance")
        for cost in costs
    ]
    caption = "Filled: record- or person-level DP. Squares: client-level DP. Hollow: no guarantee."
    return {
        "header": ["Trial", "Mechanism", "Unit", *METRIC_TITLES.values()],
        "rows": rows,
        "chart": SvgFigure(caption, "".join(panels)),
        "audited": audited,
    }


def _draw_panel(points: Mapping[str, PrivacyUtility], cost: str, score: str) -> str:
    overflow = "no guarantee" if cost == "epsilon" else ""
    marks = []
    for name, point in points.items():
        x = point.metrics[cost]
        y = point.metrics[score]
        if not y or not (x or overflow):
            continue
        mark = Point(
            name,
            x.mean if x else None,
            y.mean,
            tooltip=f"{name}: {format_interval(y)} at {format_interval(x)}",
            color=_COLORS[point.unit],
            marker="s" if point.unit == "client" else "o",
            filled=point.unit is not None,
            x_bounds=x.bounds if x else None,
            y_bounds=y.bounds,
        )
        marks.append(mark)
    titles = METRIC_TITLES[cost], METRIC_TITLES[score]
    return draw_scatter(f"privacy-{cost}-{score}", marks, *titles, overflow_label=overflow)


def _leakage(result: SeedResult) -> dict[str, float | None]:
    """Return the client-averaged label inference error and best membership inference AUC."""
    members = list((result.audit.get("membership") or {}).values())
    attacks = {attack for client in members for attack in client}
    aucs = (_mean("auc", [client.get(attack) for client in members]) for attack in attacks)
    return {
        "label_tv": _mean("tv", (result.audit.get("label_inference") or {}).values()),
        "member_auc": max((auc for auc in aucs if auc is not None), default=None),
    }


def _mean(name: str, clients: Iterable[Mapping[str, Any] | None]) -> float | None:
    values = [client[name] for client in clients if client and client.get(name) is not None]
    return fmean(values) if values else None

"""What a sweep came to: every setting with its measures, the best one, and the frontier."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from fedkd.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.metrics.intervals import holm
from fedkd.report.measures import Measure, Measured, compare, over_seeds
from fedkd.sweep.measuring import PointResult
from fedkd.sweep.points import SweepPoint

SIGNIFICANT = 0.05
ALIKE = 0.01  # costs that differ by less are the same to anybody


@dataclass(frozen=True)
class MeasuredPoint:
    """A setting and what it came to; one that a search gave up has fewer seeds."""

    point: SweepPoint
    outcome: PointResult


@dataclass(frozen=True)
class SweepResults:
    """All settings of a sweep, in the order in which they were asked for or drawn.

    Attributes:
        scenario: its name.
        folder: of the sweep.
        keys: of the scenario, that differ between settings.
        seeds: of each setting.
        measures: the objective, which chooses, and the costs that it may be weighed against, by
            name.
        method: number of the method whose student is measured.
        points: the settings.
    """

    scenario: str
    folder: Path
    keys: tuple[str, ...]
    seeds: tuple[int, ...]
    measures: Mapping[str, Measure]
    method: int
    points: tuple[MeasuredPoint, ...]

    @property
    def objective(self) -> str:
        """Name of the measure that chooses."""
        return next(iter(self.measures))

    @cached_property
    def against(self) -> str:
        """Name of the first cost in which settings differ; of the last one where they never do."""
        _, *costs = self.measures
        return next(filter(self.differ, costs), costs[-1])

    def differ(self, name: str) -> bool:
        """Whether settings differ in a measure by more than a trifle."""
        values = [v for n in self.ranking if (v := self.mean(n, name)) is not None]
        return bool(values) and max(values) - min(values) > ALIKE * max(map(abs, values))

    @property
    def compared(self) -> dict[str, Measure]:
        """The objective and what it is weighed against, by name."""
        return {name: self.measures[name] for name in (self.objective, self.against)}

    @property
    def reads_test_rows(self) -> bool:
        """Whether settings are compared on test rows, as somebody has asked for."""
        return any(name.startswith("test/") for name in (self.objective, self.against))

    def measured(self, number: int, name: str, method: int | None = None) -> Measured:
        """Return a measure of one setting's student over all seeds; None where it lacks one."""
        outcome, place = self.points[number].outcome, self.method if method is None else method
        return over_seeds([outcome.score(seed, place, name) for seed in self.seeds])

    def mean(self, number: int, name: str) -> float | None:
        """Return the mean of a measure where every seed has one."""
        measured = self.measured(number, name)
        if measured.interval is None or None in measured.values:
            return None
        return measured.interval.mean

    @cached_property
    def ranking(self) -> list[int]:
        """Numbers of the settings that were run with every seed, the best first."""
        sign = -1 if self.measures[self.objective].higher_is_better else 1
        means = {number: self.mean(number, self.objective) for number in range(len(self.points))}
        known = {number: sign * mean for number, mean in means.items() if mean is not None}
        return sorted(known, key=lambda number: (known[number], number))

    @cached_property
    def as_good(self) -> list[int]:
        """Numbers of settings that are not measurably worse than the best one, it left out.

        By the paired difference over seeds, with Holm's correction for so many comparisons.
        """
        best, *others = self.ranking or [0]
        top = self.measured(best, self.objective)
        differences = [compare(self.measured(n, self.objective), top) for n in others]
        p_values = holm([1.0 if d is None else d.p_value for d in differences])
        return [n for n, p in zip(others, p_values, strict=True) if p > SIGNIFICANT]

    @cached_property
    def frontier(self) -> list[int]:
        """Numbers of settings that no other one beats in both measures, the cheapest first."""
        cheap, good = (
            -1 if self.measures[name].higher_is_better else 1
            for name in (self.against, self.objective)
        )
        places = {}
        for number in self.ranking:
            cost, score = self.mean(number, self.against), self.mean(number, self.objective)
            if cost is not None and score is not None:
                places[number] = cheap * cost, good * score
        kept: list[int] = []
        for number in sorted(places, key=lambda n: (*places[n], n)):
            if not kept or places[number][1] < places[kept[-1]][1]:
                kept.append(number)
        return kept

    @cached_property
    def method_names(self) -> list[str]:
        """Return what each method's student is called; by its method where settings change that."""
        keys = [tuple(seed) for measured in self.points for seed in measured.outcome.seeds.values()]
        methods = self.points[0].point.scenario.method
        return [
            names.pop()
            if len(names := {own[place] for own in keys if place < len(own)}) == 1
            else method.name
            for place, method in enumerate(methods)
        ]

    def as_json(self) -> dict[str, Any]:
        """Return everything as plain values, for ``sweep.json``."""
        return {
            VERSION_KEY: FORMAT_VERSION,
            "scenario": self.scenario,
            "objective": self.objective,
            "against": self.against,
            "reads_test_rows": self.reads_test_rows,
            "method": self.method,
            "seeds": list(self.seeds),
            "best": next(iter(self.ranking), None),
            "as_good": self.as_good,
            "frontier": self.frontier,
            "points": [self._point_values(measured) for measured in self.points],
        }

    def _point_values(self, measured: MeasuredPoint) -> dict[str, Any]:
        scenario, outcome = measured.point.scenario, measured.outcome
        return {
            "values": dict(measured.point.values),
            "configuration": scenario.config_hash,
            "seeds": {str(seed): students for seed, students in outcome.seeds.items()},
            "fault": outcome.fault,
        }

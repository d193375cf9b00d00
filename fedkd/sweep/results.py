"""What a sweep came to: every setting with its measures, the best one, and the frontier."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from fedkd.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.metrics.intervals import holm_correction
from fedkd.report.metrics import Metric, MetricStats, aggregate_seeds, compare_to_baseline
from fedkd.sweep.evaluation import TrialResult
from fedkd.sweep.points import Trial

SIGNIFICANCE_LEVEL = 0.05
TIE_TOLERANCE = 0.01  # costs that differ by less are the same to anybody


@dataclass(frozen=True)
class EvaluatedTrial:
    """A setting and what it came to; one that a search gave up has fewer seeds."""

    trial: Trial
    result: TrialResult


@dataclass(frozen=True)
class SweepResults:
    """All settings of a sweep, in the order in which they were asked for or drawn.

    Attributes:
        scenario: its name.
        folder: of the sweep.
        keys: of the scenario, that differ between settings.
        seeds: of each setting.
        metrics: the objective, which chooses, and the costs that it may be weighed against, by
            name.
        method: number of the method whose student is measured.
        trials: the settings.
    """

    scenario: str
    folder: Path
    keys: tuple[str, ...]
    seeds: tuple[int, ...]
    metrics: Mapping[str, Metric]
    method: int
    trials: tuple[EvaluatedTrial, ...]

    @property
    def objective(self) -> str:
        """Name of the measure that chooses."""
        return next(iter(self.metrics))

    @cached_property
    def cost_metric(self) -> str:
        """Name of the first cost in which settings differ; of the last one where they never do."""
        _, *costs = self.metrics
        return next(filter(self.varies, costs), costs[-1])

    def varies(self, name: str) -> bool:
        """Whether settings differ in a measure by more than a trifle."""
        values = [v for n in self.ranking if (v := self.mean(n, name)) is not None]
        return bool(values) and max(values) - min(values) > TIE_TOLERANCE * max(map(abs, values))

    @property
    def compared_metrics(self) -> dict[str, Metric]:
        """The objective and what it is weighed against, by name."""
        return {name: self.metrics[name] for name in (self.objective, self.cost_metric)}

    @property
    def uses_test_set(self) -> bool:
        """Whether settings are compared on test rows, as somebody has asked for."""
        return any(name.startswith("test/") for name in (self.objective, self.cost_metric))

    def get_stats(self, trial_index: int, name: str, method: int | None = None) -> MetricStats:
        """Return a measure of one setting's student over all seeds; None where it lacks one."""
        outcome, place = self.trials[trial_index].result, self.method if method is None else method
        return aggregate_seeds([outcome.score(seed, place, name) for seed in self.seeds])

    def mean(self, trial_index: int, name: str) -> float | None:
        """Return the mean of a measure where every seed has one."""
        measured = self.get_stats(trial_index, name)
        if measured.interval is None or None in measured.values:
            return None
        return measured.interval.mean

    @cached_property
    def ranking(self) -> list[int]:
        """Numbers of the settings that were run with every seed, the best first."""
        sign = -1 if self.metrics[self.objective].higher_is_better else 1
        means = {number: self.mean(number, self.objective) for number in range(len(self.trials))}
        known = {number: sign * mean for number, mean in means.items() if mean is not None}
        return sorted(known, key=lambda number: (known[number], number))

    @cached_property
    def tied_with_best(self) -> list[int]:
        """Numbers of settings that are not measurably worse than the best one, it left out.

        By the paired difference over seeds, with Holm's correction for so many comparisons.
        """
        best, *others = self.ranking or [0]
        top = self.get_stats(best, self.objective)
        differences = [compare_to_baseline(self.get_stats(n, self.objective), top) for n in others]
        p_values = holm_correction([1.0 if d is None else d.p_value for d in differences])
        return [n for n, p in zip(others, p_values, strict=True) if p > SIGNIFICANCE_LEVEL]

    @cached_property
    def pareto_front(self) -> list[int]:
        """Numbers of settings that no other one beats in both measures, the cheapest first."""
        cheap, good = (
            -1 if self.metrics[name].higher_is_better else 1
            for name in (self.cost_metric, self.objective)
        )
        places = {}
        for number in self.ranking:
            cost, score = self.mean(number, self.cost_metric), self.mean(number, self.objective)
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
        keys = [tuple(seed) for measured in self.trials for seed in measured.result.seeds.values()]
        methods = self.trials[0].trial.scenario.method
        return [
            names.pop()
            if len(names := {own[place] for own in keys if place < len(own)}) == 1
            else method.name
            for place, method in enumerate(methods)
        ]

    def to_dict(self) -> dict[str, Any]:
        """Return everything as plain values, for ``sweep.json``."""
        return {
            VERSION_KEY: FORMAT_VERSION,
            "scenario": self.scenario,
            "objective": self.objective,
            "tradeoff_metric": self.cost_metric,
            "uses_test_set": self.uses_test_set,
            "method_index": self.method,
            "seeds": list(self.seeds),
            "best": next(iter(self.ranking), None),
            "tied_with_best": self.tied_with_best,
            "pareto_front": self.pareto_front,
            "trials": [self._point_values(measured) for measured in self.trials],
        }

    def _point_values(self, stats: EvaluatedTrial) -> dict[str, Any]:
        scenario, outcome = stats.trial.scenario, stats.result
        return {
            "params": dict(stats.trial.params),
            "config_hash": scenario.config_hash,
            "seeds": {str(seed): students for seed, students in outcome.seeds.items()},
            "error": outcome.error,
        }

"""The curves of a sweep, and for a sweep over epsilon, which runs they need and their numbers."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal

import pandas as pd

from fedkd.algorithms import ALGORITHMS
from fedkd.app.baselines.dp_fedavg import DP_FEDAVG
from fedkd.app.report.leakage import describe_limits
from fedkd.app.report.metrics import Metric, MetricStats
from fedkd.app.report.summary import CENTRALIZED_BASELINE, Summary, SummaryRow, summarize
from fedkd.app.report.summary_text import overview_metrics
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.load import parse_scenario
from fedkd.app.scenario.sharing import PathMask
from fedkd.app.scenario.unused import check_settings_are_used
from fedkd.app.sweep.points import Trial, format_params
from fedkd.errors import DataError, FedkdError
from fedkd.federation.plan import Plan
from fedkd.federation.privacy.guarantee import weakest_guarantee
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.methods import parse_methods
from fedkd.results.formatting import format_epsilon, join_words
from fedkd.results.seed_result import read_result

STATISTICS_ALONE = "statistics-alone"
PRIVATE_VOTES = "private-votes"
REFERENCES = ("fedavg", CENTRALIZED_BASELINE)  # FedAvg only if the scenario lists it
# What derived trials keep of [privacy]: the guarantee, and whom the clients must trust.
_GUARANTEE_KEYS = ("epsilon", "delta", "unit")
_TRUST_KEYS = ("secure_aggregation", "max_colluding", "max_dropout", "min_clients", "spare_clients")
PointKind = Literal["method", "baseline", "reference"]


@dataclass(frozen=True)
class BudgetRuns:
    """The runs behind one value of epsilon.

    Attributes:
        setting: The other swept parameters, as text. Each setting gets its own panel.
        trial: The methods under DP, with DP-FedAvg if it can train the student.
        statistics: The same budget for the statistics alone, or None if they cannot replace the
            teachers. It only runs if ``trial`` turns out to have teachers.
        reference: The methods without DP.
        teachers: If ``trial`` has private votes, the same budget for one round of DP-SGD teachers.
    """

    setting: str
    trial: Trial
    statistics: Trial | None
    reference: Trial | None
    teachers: Trial | None = None


@dataclass(frozen=True)
class CurvePoint:
    """A model's score at one value ``x`` of the swept key. For epsilon, it is infinite without DP.

    A "reference" is a baseline without DP, beside methods that have DP.
    ``has_teachers`` is False if the model learned from statistics or labels instead.
    ``note`` says in how many seeds LELP fell back to ``kd``, if in any.
    """

    setting: str
    model: str
    kind: PointKind
    x: float
    has_teachers: bool
    stats: MetricStats
    note: str = ""

    @property
    def half_width(self) -> float | None:
        """Half of the 95 % interval over seeds or, with one seed, over test samples."""
        interval = self.stats.interval
        assert interval is not None, "points without a score are left out"
        return interval.half_width if interval.num_seeds > 1 else interval.bootstrap_error

    @property
    def error_bar(self) -> float | None:
        """The standard deviation over seeds or, with one seed, the ``half_width``."""
        std = self.stats.interval.std if self.stats.interval else None
        return self.half_width if std is None else std


@dataclass(frozen=True)
class Curves(ABC):
    """The test score of each method and baseline over a swept key, as the figure draws them.

    Attributes:
        metric_name: The key of the plotted metric, such as "accuracy".
        metric: Its title and direction.
        seeds: The seeds, in the order of each point's values.
        points: The scores.
        file_name: The name of the figure's files, without a suffix.
        is_logarithmic: Whether the axis shows the logarithm of ``x``.
    """

    metric_name: str
    metric: Metric
    seeds: tuple[int, ...]
    points: tuple[CurvePoint, ...]

    file_name: ClassVar[str]
    is_logarithmic: ClassVar[bool] = False

    @property
    def is_ordered(self) -> bool:
        """Whether lines connect a model's points."""
        return True

    @property
    def settings(self) -> list[str]:
        """Each combination of the other swept keys' values, as text, even without a panel."""
        return list(self.panels | dict.fromkeys(point.setting for point in self.points))

    @property
    @abstractmethod
    def panels(self) -> dict[str, str]:
        """The title of the horizontal axis, for each setting of the other swept keys."""

    @abstractmethod
    def ticks(self, setting: str) -> dict[float, str]:
        """Return the label of each ``x`` on a panel's axis, in increasing order."""

    @abstractmethod
    def columns(self, setting: str) -> dict[float, str]:
        """Return the heading of each ``x`` in a setting's table, in increasing order."""

    @abstractmethod
    def to_frame(self) -> pd.DataFrame:
        """Return the plotted numbers, with a row per point."""

    def by_model(self, setting: str) -> dict[str, list[CurvePoint]]:
        """Return one setting's curves: the methods, then the baselines, then the references."""
        curves: dict[str, list[CurvePoint]] = {}
        for kind in ("method", "baseline", "reference"):
            for point in self.points:
                if (point.setting, point.kind) == (setting, kind):
                    curves.setdefault(point.model, []).append(point)
        return {model: sorted(curve, key=lambda point: point.x) for model, curve in curves.items()}


@dataclass(frozen=True)
class PrivacyCurves(Curves):
    """The curves over epsilon.

    Attributes:
        guarantees: Each setting's unit of privacy and δ, as text.
        limits: What the guarantees assume or leave out, as in the summaries of the runs.
    """

    guarantees: Mapping[str, str]
    limits: tuple[str, ...] = ()

    file_name = "privacy-utility"
    is_logarithmic = True

    @property
    def panels(self) -> dict[str, str]:
        """The title of each setting's axis, with its guarantee."""
        return {setting: f"Privacy budget ε ({text})" for setting, text in self.guarantees.items()}

    def ticks(self, setting: str) -> dict[float, str]:
        """Return a setting's budgets. Pooled training has none: it is a line across the panel."""
        points = (p for p in self.points if p.setting == setting)
        budgets = {point.x for point in points if point.model != CENTRALIZED_BASELINE}
        return {epsilon: format_epsilon(epsilon) for epsilon in sorted(budgets)}

    def columns(self, setting: str) -> dict[float, str]:
        """Return the heading of each of a setting's budgets."""
        budgets = sorted({point.x for point in self.points if point.setting == setting})
        return {epsilon: f"ε = {format_epsilon(epsilon)}" for epsilon in budgets}

    def to_frame(self) -> pd.DataFrame:
        """Return one row per point, with its mean, 95 % interval and each seed's value."""
        rows = []
        for point in self.points:
            interval = point.stats.interval
            assert interval is not None, "points without a score are left out"
            error = math.nan if point.half_width is None else point.half_width
            row: dict[str, Any] = {"setting": point.setting} if len(self.guarantees) > 1 else {}
            row |= {"model": point.model, "kind": point.kind, "epsilon": point.x}
            row |= {"has_teachers": point.has_teachers, "metric": self.metric_name}
            row |= {"mean": interval.mean}
            row |= {"low": interval.mean - error, "high": interval.mean + error}
            values = zip(self.seeds, point.stats.values, strict=True)
            row |= {f"seed {seed}": value for seed, value in values}
            rows.append(row | {"note": point.note} if point.note else row)
        return pd.DataFrame(rows)


def plan_budgets(trials: Sequence[Trial]) -> tuple[BudgetRuns, ...]:
    """Add a reference without DP to each trial with DP, and the baselines if it trains any."""
    private = [trial for trial in trials if trial.scenario.plan.privacy.uses_dp]
    asks_for_reference = len(private) < len(trials)
    mask = PathMask(trials[0].scenario.run.input_dir)  # The plot is made to be shared.
    budgets = []
    for trial in private:
        setting = format_params(mask.apply(_without_epsilon(trial.params)))
        runs = BudgetRuns(setting, trial, None, _without_dp(trial, in_grid=asks_for_reference))
        if trial.scenario.plan.trains_baselines and trial.scenario.plan.privacy.epsilon is not None:
            runs = replace(runs, trial=_with_dp_fedavg(trial), statistics=_statistics_alone(trial))
            runs = replace(runs, teachers=_with_teachers(trial) if _has_votes(trial) else None)
        budgets.append(runs)
    return tuple(budgets)


def _without_epsilon(params: Mapping[str, Any]) -> dict[str, Any]:
    others = {key: value for key, value in params.items() if key != "privacy.epsilon"}
    table = others.pop("privacy", {})
    return others | {f"privacy.{key}": value for key, value in table.items() if key != "epsilon"}


def _with_dp_fedavg(trial: Trial) -> Trial:
    """Return a trial that also trains DP-FedAvg, if it can."""
    tables = _written(trial).get("baseline", ())
    if any(table["name"] == DP_FEDAVG for table in tables):
        return trial
    return _derive(trial, trial.params, baseline=[*tables, {"name": DP_FEDAVG}]) or trial


def _has_votes(trial: Trial) -> bool:
    """Return whether all students of a trial learn from the same private votes."""
    plan = trial.scenario.plan
    return isinstance(plan, Plan) and plan.shares_budget and len(trial.scenario.algorithm) < 2


def _common_privacy(trial: Trial) -> dict[str, Any]:
    kept = (*_GUARANTEE_KEYS, *_TRUST_KEYS)
    return {key: value for key, value in _written(trial)["privacy"].items() if key in kept}


def _with_teachers(trial: Trial) -> Trial | None:
    """Return a trial whose methods distill DP-SGD teachers, or None if they cannot."""
    privacy = _common_privacy(trial) | {"mechanism": {"name": "dp-sgd"}}
    params = {**trial.params, "mechanism": "dp-sgd"}
    return _derive(trial, params, privacy=privacy, algorithm=None, baseline=None)


def _statistics_alone(trial: Trial) -> Trial | None:
    """Return a trial that spends the whole budget on statistics, or None if there are none."""
    written = _written(trial)
    privacy = _common_privacy(trial) | {"statistics_only": True}
    params = {**trial.params, "statistics_only": True}
    # The first method would train this student if the plan itself chose statistics.
    for method in (written["method"][0], {"name": "cross-entropy"}):
        tables = {"method": [method], "algorithm": None, "baseline": None, "release": None}
        if derived := _derive(trial, params, privacy=privacy, **tables):
            return derived
    return None


def _without_dp(trial: Trial, *, in_grid: bool) -> Trial | None:
    """Return the trial without DP. It repairs the same cells, unless the grid itself lists it."""
    data = _written(trial)["data"]
    plan = trial.scenario.plan
    if not in_grid and isinstance(plan, Plan) and plan.data.on_bad_cells:
        data["on_bad_cells"] = plan.data.on_bad_cells
    params = {key: value for key, value in trial.params.items() if not key.startswith("privacy")}
    tables = [table for table in _written(trial).get("baseline", ()) if table["name"] != DP_FEDAVG]
    algorithms = _written(trial).get("algorithm")
    for algorithm in algorithms or ():
        kind = ALGORITHMS.find(algorithm.get("name", ""))
        if kind and kind.student_source == "statistics":  # Votes need noise, so use the default.
            del algorithm["name"]
    params["privacy"] = "none"
    baseline = tables or None
    return _derive(trial, params, privacy=None, baseline=baseline, data=data, algorithm=algorithms)


def _written(trial: Trial) -> dict[str, Any]:
    return trial.scenario.model_dump(
        mode="json", by_alias=True, exclude_unset=True, exclude_none=True
    )


def _derive(trial: Trial, params: Mapping[str, Any], **tables: Any) -> Trial | None:
    """Replace whole tables, or with None remove them. Return None if the result cannot run."""
    values = {key: value for key, value in (_written(trial) | tables).items() if value is not None}
    with suppress(FedkdError):
        scenario = parse_scenario(values)
        get_task(scenario).check(scenario)
        check_settings_are_used(scenario)
        return Trial(params, scenario)
    return None


def list_trials(budgets: Sequence[BudgetRuns], grid: Sequence[Trial]) -> tuple[Trial, ...]:
    """Return the trials with DP, and then the distinct ones without: references or in the grid."""
    others = [trial for trial in grid if not trial.scenario.plan.privacy.uses_dp]
    references = filter(None, (budget.reference for budget in budgets))
    teachers = filter(None, (budget.teachers for budget in budgets))
    return _distinct([*(budget.trial for budget in budgets), *teachers, *references, *others])


def list_statistics(budgets: Sequence[BudgetRuns], completed: Sequence[Trial]) -> tuple[Trial, ...]:
    """Return the further trials for the statistics alone, at the budgets that trained teachers."""
    done = {trial.scenario.config_hash: trial for trial in completed}
    taught = {key for key, trial in done.items() if read_result(trial.folders[0]).has_teachers}
    needed = (b.statistics for b in budgets if b.trial.scenario.config_hash in taught)
    return _distinct([t for t in needed if t and t.scenario.config_hash not in done])


def _distinct(trials: Sequence[Trial]) -> tuple[Trial, ...]:
    return tuple({trial.scenario.config_hash: trial for trial in trials}.values())


def read_curves(
    budgets: Sequence[BudgetRuns], completed: Sequence[Trial], objective: str | None
) -> PrivacyCurves:
    """Collect the test scores of the completed trials.

    Args:
        budgets: The planned runs.
        completed: The trials whose seeds have all finished.
        objective: A metric such as "test/auroc", or None for the first in a run's results table.

    Raises:
        DataError: If no trial with a budget has this metric.
    """
    summaries = {trial.scenario.config_hash: _summarize(trial) for trial in completed}
    first = next(iter(summaries.values()))
    name = objective.removeprefix("test/") if objective else next(iter(overview_metrics(first)))
    points: dict[tuple[str, str, float], CurvePoint] = {}
    guarantees = {}
    limits: dict[str, dict[str, None]] = {}  # the distinct budgets to which each one applies
    for budget in budgets:
        if budget.trial.scenario.config_hash not in summaries:
            continue
        guarantee = weakest_guarantee(map(seed_guarantee, budget.trial.folders))
        guarantees[budget.setting] = "not all clients have DP"
        if guarantee.unit:
            guarantees[budget.setting] = f"{guarantee.unit}-level DP, δ = {_power(guarantee.delta)}"
            for limit in describe_limits(list(map(read_result, budget.trial.folders))):
                limits.setdefault(limit, {})[format_epsilon(guarantee.epsilon or 0)] = None
        for model, kind, row, has_teachers in _models(budget, summaries):
            if name in row.metrics and row.metrics[name].interval:
                epsilon = float(f"{row.epsilon:.3g}")  # Calibrated noise spends slightly less.
                stats = row.metrics[name]
                note = row.note if any(row.fell_back) else ""
                point = CurvePoint(budget.setting, model, kind, epsilon, has_teachers, stats, note)
                points.setdefault((budget.setting, model, epsilon), point)
    if not points:
        message = "$key is $value, but no trial with a budget produced this metric."
        hint = f"Available metrics: {', '.join(f'test/{title}' for title in first.titles)}."
        raise DataError(message, key="sweep.objective", value=f"test/{name}", hint=hint)
    ordered = tuple(sorted(points.values(), key=lambda point: point.x))
    notes = tuple(f"At ε = {join_words(values)}: {limit}" for limit, values in limits.items())
    return PrivacyCurves(name, first.titles[name], first.seeds, ordered, guarantees, notes)


def _power(value: float | None) -> str:
    """Format 1e-05 as 10⁻⁵."""
    mantissa, _, exponent = f"{value:g}".partition("e")
    if not exponent:
        return mantissa
    power = "10" + str(int(exponent)).translate(str.maketrans("-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹"))
    return power if mantissa == "1" else f"{mantissa} × {power}"


def _summarize(trial: Trial) -> Summary:
    """Summarize the sweep's seeds, although the directory may have others."""
    return summarize([read_result(folder) for folder in trial.folders])


def _models(
    budget: BudgetRuns, summaries: Mapping[str, Summary]
) -> Iterator[tuple[str, PointKind, SummaryRow, bool]]:
    """Yield the name, kind and scores of each model, and whether it learned from teachers."""
    own, statistics, reference, teachers = (
        summaries.get(trial.scenario.config_hash) if trial else None
        for trial in (budget.trial, budget.statistics, budget.reference, budget.teachers)
    )
    assert own is not None
    plan = budget.trial.scenario.plan
    assert isinstance(plan, Plan), "only classification has DP"
    names = [method.key for method in parse_methods(plan.listed_methods)]
    # All methods learn the same soft labels from votes, so the first stands for them.
    for index, name in enumerate([PRIVATE_VOTES] if _has_votes(budget.trial) else names):
        yield name, "method", own.students[index], own.has_teachers
    if teachers:
        yield from ((row.name, "method", row, True) for row in teachers.students)
    if not own.has_teachers:
        statistics = own
    if statistics:
        yield STATISTICS_ALONE, "baseline", statistics.students[0], False
    if row := own.row(DP_FEDAVG):
        yield DP_FEDAVG, "baseline", row, False
    if reference:
        yield from ((row.name, "method", row, reference.has_teachers) for row in reference.students)
    for row in filter(None, map((reference or own).row, REFERENCES)):
        yield row.name, "reference", row, False

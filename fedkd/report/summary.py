"""All seeds of one configuration as one table: methods and references, measure by measure."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from fedkd._utils.files import write_text
from fedkd.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.metrics.bootstrap import BOOTSTRAP_ERROR, PAIRED_BOOTSTRAP_ERROR
from fedkd.metrics.intervals import Interval, PairedDifference
from fedkd.metrics.scores import get_baseline_method
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.report.metrics import Metric, MetricStats, aggregate_seeds, compare_rows
from fedkd.report.results import SeedResult

TEACHER_PREFIX = "teacher/"
MAX_TEACHERS = 8
METRIC_SPECS = {
    "accuracy": Metric("Accuracy", True, "acc", "accuracy"),
    "macro_f1": Metric("Macro-F1", True, "F1", "macro-F1"),
    "semantic_distance": Metric("Semantic distance", False, "SemD", "semantic distance"),
    "w1": Metric("W1 to truth", False, "W1", "transport cost to the truth (W1)"),
    "nll": Metric("NLL", False, "NLL", "negative log-likelihood"),
    "ece": Metric("ECE", False, "ECE", "calibration error"),
    "accuracy_gap": Metric("Accuracy gap", False, "acc gap", "accuracy"),
    "macro_f1_gap": Metric("Macro-F1 gap", False, "F1 gap", "macro-F1"),
}


@dataclass(frozen=True)
class SummaryRow:
    """One method or reference.

    ``metrics`` are over the test rows of all clients together, and what a method's student loses
    against the ensemble that taught it; ``clients`` are the same measures on each client's own test
    rows, ``paired`` the differences from the baseline row
    (without measures that either side lacks; empty for the baseline itself).
    ``is_method`` is false for references and sharpness controls, which are not ranked.
    """

    name: str
    is_method: bool
    metrics: Mapping[str, MetricStats]
    clients: Mapping[str, Mapping[str, MetricStats]]
    paired: Mapping[str, PairedDifference]

    @property
    def is_control(self) -> bool:
        """Whether this is a cross-entropy student sharpened to match another row."""
        return self.name.startswith(CONTROL_PREFIX)

    def mean(self, metric: str) -> float | None:
        """Return the mean of a measure over the seeds, or None where it was never measured."""
        interval = self.metrics[metric].interval
        return None if interval is None else interval.mean


@dataclass(frozen=True)
class Summary:
    """The metrics of every model over all seeds, for either task.

    ``baseline`` is the method that ``Row.paired`` compares with, ``titles`` describes the metrics,
    and ``primary_metric`` is the one that ranks methods.
    """

    scenario: str
    seeds: tuple[int, ...]
    baseline: str
    titles: Mapping[str, Metric]
    primary_metric: str
    methods: tuple[SummaryRow, ...]
    baselines: tuple[SummaryRow, ...]

    def row(self, name: str) -> SummaryRow | None:
        """Return the method or reference of that name."""
        return next((r for r in (*self.methods, *self.baselines) if r.name == name), None)

    @property
    def models(self) -> tuple[SummaryRow, ...]:
        """All rows in display order."""
        return (*self.methods_in_order, *self.baselines)

    @property
    def students(self) -> list[SummaryRow]:
        """The methods without their sharpness controls."""
        return [row for row in self.methods if row.is_method]

    @property
    def ranked(self) -> list[tuple[float, SummaryRow]]:
        """The methods with their means of the primary measure; controls are no methods."""
        measure = self.primary_metric
        return [(mean, row) for row in self.students if (mean := row.mean(measure)) is not None]

    @property
    def best(self) -> SummaryRow | None:
        """The method with the best mean of the primary measure."""
        ranked = self.ranked
        choose = max if self.titles[self.primary_metric].higher_is_better else min
        return choose(ranked, key=lambda pair: pair[0])[1] if ranked else None

    @property
    def methods_in_order(self) -> tuple[SummaryRow, ...]:
        """The methods with each sharpness control straight after the row that it matches."""
        ordered: list[SummaryRow] = []
        for row in self.methods:
            if not row.is_control:
                ordered.append(row)
                ordered.extend(r for r in self.methods if r.name == CONTROL_PREFIX + row.name)
        return (*ordered, *(row for row in self.methods if row not in ordered))

    def select_baselines(self, max_teachers: int) -> tuple[SummaryRow, ...]:
        """Return the teachers, the best alone of more than ``max_teachers``, then the others."""
        teachers = [row for row in self.baselines if row.name.startswith(TEACHER_PREFIX)]
        others = [row for row in self.baselines if row not in teachers]
        if len(teachers) > max_teachers:
            teachers = [max(teachers, key=lambda row: row.mean("accuracy") or 0.0)]
        return (*teachers, *others)


def summarize(results: Sequence[SeedResult]) -> Summary:
    """Summarize a classification run.

    The baseline is "cross-entropy", or else the first method. Methods are ranked by semantic
    distance, or by W1 if the classes have no coordinates.
    """
    baseline = get_baseline_method([name for result in results for name in result.methods])
    summary = summarize_metrics(results, METRIC_SPECS, baseline, "w1")
    if all(row.mean("semantic_distance") is not None for row in summary.methods):
        return replace(summary, primary_metric="semantic_distance")
    return summary


def summarize_metrics(
    results: Sequence[SeedResult], titles: Mapping[str, Metric], baseline: str, primary: str
) -> Summary:
    """Aggregate the metrics in ``titles`` over seeds, and compare every model with ``baseline``."""
    methods = _by_row([result.methods for result in results])
    references = _by_row(align_teachers(results))
    against = _measures(methods.get(baseline) or [{}] * len(results), titles)

    def row(name: str, seeds: Sequence[Mapping[str, Any]]) -> SummaryRow:
        measures = _measures(seeds, titles)
        errors = {measure: _row_error(seeds, PAIRED_BOOTSTRAP_ERROR, measure) for measure in titles}
        clients = _by_row([scores.get("clients") or {} for scores in seeds])
        return SummaryRow(
            name=name,
            is_method=name in methods and not name.startswith(CONTROL_PREFIX),
            metrics=measures,
            clients={client: _measures(scores, titles) for client, scores in clients.items()},
            paired={} if name == baseline else compare_rows(measures, against, errors),
        )

    return Summary(
        scenario=results[0].scenario,
        seeds=tuple(result.seed for result in results),
        baseline=baseline,
        titles=titles,
        primary_metric=primary,
        methods=tuple(row(name, seeds) for name, seeds in methods.items()),
        baselines=tuple(row(name, seeds) for name, seeds in references.items()),
    )


def align_teachers(results: Sequence[SeedResult]) -> list[Mapping[str, Mapping[str, Any]]]:
    """Return each seed's references, with one teacher name per client across all seeds.

    A domain partition names clients after their domains, which it can group differently in each
    seed. Such clients are matched in name order and reported as ``teacher/a+b or a+c``.
    """
    stable = set.intersection(*(set(result.clients) for result in results))
    varying = [sorted(set(result.clients) - stable) for result in results]
    merged = [" or ".join(sorted(set(names))) for names in zip(*varying, strict=False)]
    aligned: list[Mapping[str, Mapping[str, Any]]] = []
    for result, names in zip(results, varying, strict=True):
        renamed = {
            TEACHER_PREFIX + old: TEACHER_PREFIX + new
            for old, new in zip(names, merged, strict=False)
        }
        aligned.append({renamed.get(name, name): row for name, row in result.baselines.items()})
    return aligned


def write_summary(config_folder: Path, summary: Summary) -> None:
    """Write ``summary.json`` beside the folders of the seeds."""
    text = json.dumps(summary_to_dict(summary), indent=2, ensure_ascii=False, allow_nan=False)
    write_text(config_folder / "summary.json", f"{text}\n")


def summary_to_dict(summary: Summary) -> dict[str, Any]:
    """Return the summary as plain values with stable keys.

    ``schema``, ``scenario``, ``seeds``; ``best`` {method, measure, title, mean, interval} or
    null;
    ``methods`` and ``baselines`` {row: {measure: {mean,
    interval: [low, high] or null, values: one a seed}, clients: {client: the same measures}}};
    ``paired`` {baseline, methods and references {row: {measure: {mean, interval, seeds, lower,
    higher}}}}. A measure that a row lacks is null.
    """
    groups = {"methods": summary.methods, "baselines": summary.baselines}
    measured = {
        group: {
            row.name: _measures_values(row.metrics)
            | {"clients": {client: _measures_values(m) for client, m in row.clients.items()}}
            for row in rows
        }
        for group, rows in groups.items()
    }
    paired = {
        group: {
            row.name: {name: _paired_values(d) for name, d in row.paired.items()}
            for row in rows
            if row.name != summary.baseline
        }
        for group, rows in groups.items()
    }
    return {
        VERSION_KEY: FORMAT_VERSION,
        "scenario": summary.scenario,
        "seeds": list(summary.seeds),
        "best": best_to_dict(summary),
        **measured,
        "paired": {"baseline": summary.baseline, **paired},
    }


def best_to_dict(summary: Summary) -> dict[str, Any] | None:
    """Return the best method and its primary metric as plain values."""
    best, name = summary.best, summary.primary_metric
    if best is None or (interval := best.metrics[name].interval) is None:
        return None
    title = summary.titles[name].short_name or summary.titles[name].title
    return {"method": best.name, "metric": name, "title": title, **interval_to_dict(interval)}


def _by_row(seeds: Sequence[Mapping[str, Mapping[str, Any]]]) -> dict[str, list[Mapping[str, Any]]]:
    """Return the scores of every row by its name, one a seed, empty where a seed lacks the row."""
    names = dict.fromkeys(name for rows in seeds for name in rows)
    return {name: [rows.get(name) or {} for rows in seeds] for name in names}


def _measures(seeds: Sequence[Mapping[str, Any]], names: Iterable[str]) -> dict[str, MetricStats]:
    return {
        name: aggregate_seeds(
            [s.get(name) for s in seeds], _row_error(seeds, BOOTSTRAP_ERROR, name)
        )
        for name in names
    }


def _row_error(seeds: Sequence[Mapping[str, Any]], kind: str, metric: str) -> float | None:
    """Return the mean over the seeds that have it."""
    errors = [seed[kind][metric] for seed in seeds if metric in seed.get(kind, {})]
    return fmean(errors) if errors else None


def _measures_values(metrics: Mapping[str, MetricStats]) -> dict[str, Any]:
    return {
        name: None
        if measured.interval is None
        else {**interval_to_dict(measured.interval), "values": list(measured.values)}
        for name, measured in metrics.items()
    }


def _paired_values(difference: PairedDifference) -> dict[str, Any]:
    return {
        **interval_to_dict(difference.interval),
        "seeds": difference.interval.num_seeds,
        "lower": difference.num_lower,
        "higher": difference.num_higher,
    }


def interval_to_dict(interval: Interval) -> dict[str, Any]:
    """Return mean and ends of an interval, which one seed does not have, as plain values."""
    bounds = interval.bounds
    return {"mean": interval.mean, "interval": None if bounds is None else list(bounds)} | (
        {} if interval.bootstrap_error is None else {"bootstrap_error": interval.bootstrap_error}
    )

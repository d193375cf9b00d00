"""All seeds of one configuration as one table: methods and references, measure by measure."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from fedkd.files import write_text
from fedkd.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.metrics.intervals import Interval, PairedDifference
from fedkd.metrics.row_sampling import PAIRED_ROW_ERROR, ROW_ERROR
from fedkd.metrics.scores import baseline_of
from fedkd.metrics.sharpness import CONTROL
from fedkd.report.measures import Measure, Measured, compare_rows, over_seeds
from fedkd.report.results import SeedResult

TEACHER = "teacher/"
MOST_TEACHERS = 8
TITLES = {
    "accuracy": Measure("Accuracy", True, "acc", "accuracy"),
    "macro_f1": Measure("Macro-F1", True, "F1", "macro-F1"),
    "semantic_distance": Measure("Semantic distance", False, "SD", "semantic distance"),
    "w1": Measure("W1 to truth", False, "W1", "transport cost to the truth (W1)"),
    "nll": Measure("NLL", False, "NLL", "negative log-likelihood"),
    "ece": Measure("ECE", False, "ECE", "calibration error"),
    "accuracy_gap": Measure("Accuracy lost", False, "acc lost", "accuracy"),
    "macro_f1_gap": Measure("Macro-F1 lost", False, "F1 lost", "macro-F1"),
}


@dataclass(frozen=True)
class Row:
    """One method or reference.

    ``measures`` are over the test rows of all parties together, and what a method's student loses
    against the ensemble that taught it; ``parties`` are the same measures on each party's own test
    rows, ``paired`` the differences from the baseline row
    (without measures that either side lacks; empty for the baseline itself).
    ``is_method`` is false for references and sharpness controls, which are not ranked.
    """

    name: str
    is_method: bool
    measures: Mapping[str, Measured]
    parties: Mapping[str, Mapping[str, Measured]]
    paired: Mapping[str, PairedDifference]

    @property
    def is_control(self) -> bool:
        """Whether this is a cross-entropy student sharpened to match another row."""
        return self.name.startswith(CONTROL)

    def mean(self, measure: str) -> float | None:
        """Return the mean of a measure over the seeds, or None where it was never measured."""
        interval = self.measures[measure].interval
        return None if interval is None else interval.mean


@dataclass(frozen=True)
class Summary:
    """The metrics of every model over all seeds, for either task.

    ``baseline`` is the method that ``Row.paired`` compares with, ``titles`` describes the metrics,
    and ``primary_measure`` is the one that ranks methods.
    """

    scenario: str
    seeds: tuple[int, ...]
    baseline: str
    titles: Mapping[str, Measure]
    primary_measure: str
    methods: tuple[Row, ...]
    references: tuple[Row, ...]

    def row(self, name: str) -> Row | None:
        """Return the method or reference of that name."""
        return next((r for r in (*self.methods, *self.references) if r.name == name), None)

    @property
    def models(self) -> tuple[Row, ...]:
        """All rows in display order."""
        return (*self.methods_in_order, *self.references)

    @property
    def students(self) -> list[Row]:
        """The methods without their sharpness controls."""
        return [row for row in self.methods if row.is_method]

    @property
    def ranked(self) -> list[tuple[float, Row]]:
        """The methods with their means of the primary measure; controls are no methods."""
        measure = self.primary_measure
        return [(mean, row) for row in self.students if (mean := row.mean(measure)) is not None]

    @property
    def best(self) -> Row | None:
        """The method with the best mean of the primary measure."""
        ranked = self.ranked
        choose = max if self.titles[self.primary_measure].higher_is_better else min
        return choose(ranked, key=lambda pair: pair[0])[1] if ranked else None

    @property
    def methods_in_order(self) -> tuple[Row, ...]:
        """The methods with each sharpness control straight after the row that it matches."""
        ordered: list[Row] = []
        for row in self.methods:
            if not row.is_control:
                ordered.append(row)
                ordered.extend(r for r in self.methods if r.name == CONTROL + row.name)
        return (*ordered, *(row for row in self.methods if row not in ordered))

    def references_with(self, most_teachers: int) -> tuple[Row, ...]:
        """Return the teachers, the best alone of more than ``most_teachers``, then the others."""
        teachers = [row for row in self.references if row.name.startswith(TEACHER)]
        others = [row for row in self.references if row not in teachers]
        if len(teachers) > most_teachers:
            teachers = [max(teachers, key=lambda row: row.mean("accuracy") or 0.0)]
        return (*teachers, *others)


def summarise(results: Sequence[SeedResult]) -> Summary:
    """Summarize a classification run.

    The baseline is "cross-entropy", or else the first method. Methods are ranked by semantic
    distance, or by W1 if the classes have no coordinates.
    """
    baseline = baseline_of([name for result in results for name in result.methods])
    summary = summarise_metrics(results, TITLES, baseline, "w1")
    if all(row.mean("semantic_distance") is not None for row in summary.methods):
        return replace(summary, primary_measure="semantic_distance")
    return summary


def summarise_metrics(
    results: Sequence[SeedResult], titles: Mapping[str, Measure], baseline: str, primary: str
) -> Summary:
    """Aggregate the metrics in ``titles`` over seeds, and compare every model with ``baseline``."""
    methods = _by_row([result.methods for result in results])
    references = _by_row(align_teachers(results))
    against = _measures(methods.get(baseline) or [{}] * len(results), titles)

    def row(name: str, seeds: Sequence[Mapping[str, Any]]) -> Row:
        measures = _measures(seeds, titles)
        errors = {measure: _row_error(seeds, PAIRED_ROW_ERROR, measure) for measure in titles}
        parties = _by_row([scores.get("parties") or {} for scores in seeds])
        return Row(
            name=name,
            is_method=name in methods and not name.startswith(CONTROL),
            measures=measures,
            parties={party: _measures(scores, titles) for party, scores in parties.items()},
            paired={} if name == baseline else compare_rows(measures, against, errors),
        )

    return Summary(
        scenario=results[0].scenario,
        seeds=tuple(result.seed for result in results),
        baseline=baseline,
        titles=titles,
        primary_measure=primary,
        methods=tuple(row(name, seeds) for name, seeds in methods.items()),
        references=tuple(row(name, seeds) for name, seeds in references.items()),
    )


def align_teachers(results: Sequence[SeedResult]) -> list[Mapping[str, Mapping[str, Any]]]:
    """Return each seed's references, with one teacher name per client across all seeds.

    A domain partition names clients after their domains, which it can group differently in each
    seed. Such clients are matched in name order and reported as ``teacher/a+b or a+c``.
    """
    stable = set.intersection(*(set(result.parties) for result in results))
    varying = [sorted(set(result.parties) - stable) for result in results]
    merged = [" or ".join(sorted(set(names))) for names in zip(*varying, strict=False)]
    aligned: list[Mapping[str, Mapping[str, Any]]] = []
    for result, names in zip(results, varying, strict=True):
        renamed = {TEACHER + old: TEACHER + new for old, new in zip(names, merged, strict=False)}
        aligned.append({renamed.get(name, name): row for name, row in result.references.items()})
    return aligned


def write_summary(config_folder: Path, summary: Summary) -> None:
    """Write ``summary.json`` beside the folders of the seeds."""
    text = json.dumps(summary_values(summary), indent=2, ensure_ascii=False, allow_nan=False)
    write_text(config_folder / "summary.json", f"{text}\n")


def summary_values(summary: Summary) -> dict[str, Any]:
    """Return the summary as plain values with stable keys.

    ``schema``, ``scenario``, ``seeds``; ``best`` {method, measure, title, mean, interval} or
    null;
    ``methods`` and ``references`` {row: {measure: {mean,
    interval: [low, high] or null, values: one a seed}, parties: {party: the same measures}}};
    ``paired`` {baseline, methods and references {row: {measure: {mean, interval, seeds, lower,
    higher}}}}. A measure that a row lacks is null.
    """
    groups = {"methods": summary.methods, "references": summary.references}
    measured = {
        group: {
            row.name: _measures_values(row.measures)
            | {"parties": {party: _measures_values(m) for party, m in row.parties.items()}}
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
        "best": best_values(summary),
        **measured,
        "paired": {"baseline": summary.baseline, **paired},
    }


def best_values(summary: Summary) -> dict[str, Any] | None:
    """Return the best method and its primary metric as plain values."""
    best, name = summary.best, summary.primary_measure
    if best is None or (interval := best.measures[name].interval) is None:
        return None
    title = summary.titles[name].short or summary.titles[name].title
    return {"method": best.name, "measure": name, "title": title, **interval_values(interval)}


def _by_row(seeds: Sequence[Mapping[str, Mapping[str, Any]]]) -> dict[str, list[Mapping[str, Any]]]:
    """Return the scores of every row by its name, one a seed, empty where a seed lacks the row."""
    names = dict.fromkeys(name for rows in seeds for name in rows)
    return {name: [rows.get(name) or {} for rows in seeds] for name in names}


def _measures(seeds: Sequence[Mapping[str, Any]], names: Iterable[str]) -> dict[str, Measured]:
    return {
        name: over_seeds([s.get(name) for s in seeds], _row_error(seeds, ROW_ERROR, name))
        for name in names
    }


def _row_error(seeds: Sequence[Mapping[str, Any]], kind: str, measure: str) -> float | None:
    """Return the mean over the seeds that have it."""
    errors = [seed[kind][measure] for seed in seeds if measure in seed.get(kind, {})]
    return fmean(errors) if errors else None


def _measures_values(measures: Mapping[str, Measured]) -> dict[str, Any]:
    return {
        name: None
        if measured.interval is None
        else {**interval_values(measured.interval), "values": list(measured.values)}
        for name, measured in measures.items()
    }


def _paired_values(difference: PairedDifference) -> dict[str, Any]:
    return {
        **interval_values(difference.interval),
        "seeds": difference.interval.seeds,
        "lower": difference.lower,
        "higher": difference.higher,
    }


def interval_values(interval: Interval) -> dict[str, Any]:
    """Return mean and ends of an interval, which one seed does not have, as plain values."""
    bounds = interval.bounds
    return {"mean": interval.mean, "interval": None if bounds is None else list(bounds)} | (
        {} if interval.row_error is None else {"row_error": interval.row_error}
    )

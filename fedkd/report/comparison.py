"""Several runs compared: every student with its like in the first run, seed by seed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any

import numpy as np

from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd._utils.files import read_arrays, read_rows
from fedkd.metrics.bootstrap import BayesianBootstrap, make_bootstrap, paired_bootstrap_errors
from fedkd.metrics.intervals import CONFIDENCE_LEVEL, PairedDifference, holm_correction
from fedkd.report.metrics import Metric, MetricStats, compare_rows
from fedkd.report.results import SeedResult, load_labels
from fedkd.report.summary import Summary, SummaryRow


@dataclass(frozen=True)
class ComparedRun:
    """A finished run: a short name for it, its figures, and the seeds that these are of."""

    name: str
    metrics: Summary
    results: tuple[SeedResult, ...]


@dataclass(frozen=True)
class ComparedStudent:
    """A student beside its like in the first run.

    Attributes:
        run: the name of its run.
        name: as that run's results call it.
        compared_to: the student of the first run that it is compared with; empty in that run itself.
        metrics: over the run's own seeds.
        differences: over the seeds that both runs have; empty where there is none.
        p_values: of the differences by Holm's method, over all students that were compared.
    """

    run: str
    name: str
    compared_to: str
    metrics: Mapping[str, MetricStats]
    differences: Mapping[str, PairedDifference]
    p_values: Mapping[str, float]

    def is_better(self, name: str, metric: Metric) -> bool | None:
        """Whether a measure is better than in the first run; None where that may be chance."""
        difference = self.differences.get(name)
        if difference is None or self.p_values[name] > 1 - CONFIDENCE_LEVEL:
            return None
        return metric.improves(difference)


def compare_runs(runs: Sequence[ComparedRun]) -> tuple[ComparedStudent, ...]:
    """Return the students of every run, the first run's first.

    Each is compared with the student of the same name in the first run, or with that run's baseline
    where it has none.

    Args:
        runs: two or more that were measured on the same test rows.
    """
    first, *others = runs
    students = [
        ComparedStudent(first.name, model.name, "", model.metrics, {}, {})
        for model in first.metrics.students
    ]
    known = {model.name: model for model in first.metrics.students}
    for run in others:
        own = run.metrics.students
        like = {m.name: m.name if m.name in known else first.metrics.baseline for m in own}
        errors = _row_errors(first.results, run.results, like)
        students += [
            _compare(run, model, first.metrics, known[like[model.name]], errors.get(model.name, {}))
            for model in own
        ]
    return _corrected(students)


def merge_metrics(runs: Sequence[ComparedRun]) -> Summary:
    """Return the students of all runs as those of one, each with the name of its run behind."""
    figures = [run.metrics for run in runs]
    return replace(
        figures[0],
        scenario=" and ".join(dict.fromkeys(own.scenario for own in figures)),
        seeds=tuple(sorted({seed for own in figures for seed in own.seeds})),
        baselines=(),
        methods=tuple(
            replace(model, name=f"{model.name} ({run.name})")
            for run in runs
            for model in run.metrics.students
        ),
    )


def _compare(
    run: ComparedRun,
    model: SummaryRow,
    first: Summary,
    like: SummaryRow,
    errors: Mapping[str, float],
) -> ComparedStudent:
    """Return a student with its differences, over test rows too where ``errors`` are known."""
    seeds = sorted({*run.metrics.seeds, *first.seeds})
    differences = compare_rows(
        {m: _align(v, run.metrics.seeds, seeds) for m, v in model.metrics.items()},
        {m: _align(v, first.seeds, seeds) for m, v in like.metrics.items()},
        errors,
    )
    return ComparedStudent(run.name, model.name, like.name, model.metrics, differences, {})


def _align(stats: MetricStats, seeds: Sequence[int], all_seeds: Sequence[int]) -> MetricStats:
    """Return the same measurements with a place for every seed of both runs."""
    values = dict(zip(seeds, stats.values, strict=True))
    return MetricStats(tuple(values.get(seed) for seed in all_seeds), stats.interval)


def _corrected(students: Sequence[ComparedStudent]) -> tuple[ComparedStudent, ...]:
    """Return the students with p-values that hold for all comparisons of a measure together."""
    p_values: list[dict[str, float]] = [{} for _ in students]
    for name in dict.fromkeys(name for student in students for name in student.differences):
        places = [place for place, s in enumerate(students) if name in s.differences]
        corrected = holm_correction([students[place].differences[name].p_value for place in places])
        for place, p_value in zip(places, corrected, strict=True):
            p_values[place][name] = p_value
    return tuple(replace(s, p_values=p) for s, p in zip(students, p_values, strict=True))


def _row_errors(
    first: Sequence[SeedResult], other: Sequence[SeedResult], like: Mapping[str, str]
) -> dict[str, dict[str, float]]:
    """Return how far other test rows would move each difference, mean over the common seeds.

    Args:
        first: seeds of the first run.
        other: seeds of another one.
        like: names of the other's students, and of those that they are compared with.

    Returns:
        Half widths of 95 % intervals by student and measure; none for runs that keep no texts.
    """
    by_seed = {result.seed: result for result in first}
    errors: dict[str, list[dict[str, float]]] = {name: [] for name in like}
    for result in other:
        labels = load_labels([result])
        before = by_seed.get(result.seed)
        if labels is None or before is None:
            continue
        own, theirs = _test_rows(result), _test_rows(before)
        if own is None or theirs is None or not np.array_equal(own.y_true, theirs.y_true):
            continue
        sampling = make_bootstrap(own.y_true, labels.cost, labels.coordinates)
        for name, reference in like.items():
            if name in own.probs and reference in theirs.probs:
                errors[name].append(
                    _difference_errors(sampling, own.probs[name], theirs.probs[reference])
                )
    return {
        name: {measure: fmean(seed[measure] for seed in seeds) for measure in seeds[0]}
        for name, seeds in errors.items()
        if seeds
    }


def _difference_errors(
    sampling: BayesianBootstrap, probs: FloatArray, reference: FloatArray
) -> dict[str, float]:
    return paired_bootstrap_errors(sampling.replicate(probs), sampling.replicate(reference))


@dataclass(frozen=True)
class SortedTestSet:
    """A seed's test rows in an order that does not depend on who holds them.

    ``y_true`` (rows,), ``probs`` (rows, labels) by student.
    """

    y_true: Int64Array
    probs: Mapping[str, Any]


def _test_rows(result: SeedResult) -> SortedTestSet | None:
    """Read the predictions of a seed, sorted by text; None where the run keeps none."""
    texts = result.folder.public / "test.jsonl"
    if not texts.is_file() or not result.folder.predictions_file.is_file():
        return None
    arrays = read_arrays(result.folder.predictions_file)
    truth = arrays["y_true"].astype(np.int64)
    rows = read_rows(texts)["text"]
    order = sorted(range(len(rows)), key=lambda row: (str(rows[row]), truth[row]))
    probs = {
        name.removeprefix("probs/"): values[order].astype(np.float64)
        for name, values in arrays.items()
        if name.startswith("probs/")
    }
    return SortedTestSet(truth[order], probs)

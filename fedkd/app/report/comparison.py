"""Paired comparison of the students of several runs with those of the first run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd._utils.files import read_arrays
from fedkd.app.report.metrics import Metric, MetricStats, compare_rows
from fedkd.app.report.results import SeedResult, load_labels
from fedkd.app.report.summary import Summary
from fedkd.data.types.storage import read_keys
from fedkd.metrics.bootstrap import make_bootstrap, paired_bootstrap_errors
from fedkd.metrics.intervals import CONFIDENCE_LEVEL, PairedDifference, holm_correction


@dataclass(frozen=True)
class ComparedRun:
    """A completed run in a comparison, with its display name, summary and per-seed results."""

    name: str
    metrics: Summary
    results: tuple[SeedResult, ...]


@dataclass(frozen=True)
class ComparedStudent:
    """A student's metrics and their differences from the matching student of the reference run.

    Attributes:
        compared_to: Name of the counterpart. Empty for students of the first run.
        metrics: Metrics over all seeds of the student's run.
        differences: Differences over the seeds that both runs have in common, if any.
        p_values: P-values of the differences, Holm-corrected across all compared students.
        epsilon: The student's privacy cost, as in its summary.
    """

    run: str
    name: str
    compared_to: str
    metrics: Mapping[str, MetricStats]
    differences: Mapping[str, PairedDifference]
    p_values: dict[str, float]
    epsilon: float

    def is_better(self, name: str, metric: Metric) -> bool | None:
        """Return whether a metric improved on the reference run, or None if not significant."""
        difference = self.differences.get(name)
        if difference is None or self.p_values[name] > 1 - CONFIDENCE_LEVEL:
            return None
        return metric.improves(difference)


def compare_runs(runs: Sequence[ComparedRun]) -> tuple[ComparedStudent, ...]:
    """Compare the students of two or more runs that were evaluated on the same test set.

    Each student is paired with the student of the same name in the first run, or else with that
    run's baseline method. The result starts with the students of the first run.
    """
    first, *others = runs
    students = [
        ComparedStudent(first.name, model.name, "", model.metrics, {}, {}, model.epsilon)
        for model in first.metrics.students
    ]
    by_name = {model.name: model for model in first.metrics.students}
    for run in others:
        pairs = {
            model.name: model.name if model.name in by_name else first.metrics.baseline
            for model in run.metrics.students
        }
        errors = _bootstrap_errors(first.results, run.results, pairs)
        seeds = sorted({*run.metrics.seeds, *first.metrics.seeds})
        for model in run.metrics.students:
            other = by_name[pairs[model.name]]
            differences = compare_rows(
                {m: _align(v, run.metrics.seeds, seeds) for m, v in model.metrics.items()},
                {m: _align(v, first.metrics.seeds, seeds) for m, v in other.metrics.items()},
                errors.get(model.name),
            )
            students.append(
                ComparedStudent(
                    run.name, model.name, other.name, model.metrics, differences, {}, model.epsilon
                )
            )
    for metric in first.metrics.titles:
        tested = [student for student in students if metric in student.differences]
        corrected = holm_correction([student.differences[metric].p_value for student in tested])
        for student, p_value in zip(tested, corrected, strict=True):
            student.p_values[metric] = p_value
    return tuple(students)


def _align(stats: MetricStats, seeds: Sequence[int], all_seeds: Sequence[int]) -> MetricStats:
    """Reindex per-seed values to ``all_seeds``, with None for missing seeds."""
    values = dict(zip(seeds, stats.values, strict=True))
    return MetricStats(tuple(values.get(seed) for seed in all_seeds), stats.interval)


def _bootstrap_errors(
    first: Sequence[SeedResult], other: Sequence[SeedResult], pairs: Mapping[str, str]
) -> dict[str, dict[str, float]]:
    """Bootstrap two runs' metric differences; ``pairs`` maps ``other``'s students to ``first``'s.

    Returns:
        Half-widths of the 95 % intervals of the differences, by student and metric, averaged over
        common seeds. Empty if a run did not store its test texts.
    """
    by_seed = {result.seed: result for result in first}
    errors: dict[str, list[dict[str, float]]] = {name: [] for name in pairs}
    for result in other:
        labels = load_labels([result])
        before = by_seed.get(result.seed)
        if labels is None or before is None:
            continue
        new, old = _load_test_set(result), _load_test_set(before)
        if new is None or old is None or not np.array_equal(new["y_true"], old["y_true"]):
            continue
        bootstrap = make_bootstrap(
            new["y_true"],
            labels.cost,
            labels.coordinates,
            groups=new.get("groups"),
            target=new.get("target"),
            positive=result.positive,
        )
        for name, reference in pairs.items():
            if f"probs/{name}" in new and f"probs/{reference}" in old:
                pair = new[f"probs/{name}"], old[f"probs/{reference}"]
                replicates = (bootstrap.replicate(probs.astype(np.float64)) for probs in pair)
                errors[name].append(paired_bootstrap_errors(*replicates))
    return {
        name: {metric: fmean(seed[metric] for seed in seeds) for metric in seeds[0]}
        for name, seeds in errors.items()
        if seeds
    }


def _load_test_set(result: SeedResult) -> dict[str, AnyArray] | None:
    """Load a seed's test predictions sorted by text, or return None if they were not stored."""
    file = result.folder.public / "test.jsonl"
    if not file.is_file() or not result.folder.predictions_file.is_file():
        return None
    arrays = read_arrays(result.folder.predictions_file)
    y_true = arrays["y_true"].astype(np.int64)
    samples = read_keys(file)
    order = sorted(range(len(samples)), key=lambda i: (str(samples[i]), y_true[i]))
    return {name: values[order] for name, values in arrays.items()} | {"y_true": y_true[order]}

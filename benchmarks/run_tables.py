"""Regenerate the tables of a documentation page from completed runs.

    python -m benchmarks.run_tables docs/evidence/knot.md

A comment above each table names its type (a key of ``TABLES``) and one or more run directories
under ``--runs``. The table is left unchanged if any of these is missing. For example:

    <!-- scores knot-emotion -->
"""

from __future__ import annotations

import argparse
import re
import tomllib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from pathlib import Path
from statistics import fmean
from typing import Any

from fedkd._utils.files import read_json, read_json_or_none, write_text
from fedkd.experiment.results import find_config_dir
from fedkd.metrics.intervals import PairedDifference
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.report.formatting import DASH, format_interval
from fedkd.report.metrics import aggregate_seeds, compare_to_baseline
from fedkd.report.results import load_results
from fedkd.report.sections.audit import membership_rows
from fedkd.report.summary import METRIC_SPECS, TEACHER_PREFIX, Summary, SummaryRow, summarize
from fedkd.sweep.privacy import METRIC_TITLES, privacy_utility
from fedkd.topics.report.summary import (
    BEST_TEACHERS,
    MEAN_TEACHERS,
    TOPIC_METRIC_SPECS,
    markdown_table,
    summarize_topics,
)

SCORES = ("accuracy", "macro_f1", "semantic_distance", "w1", "nll", "accuracy_gap")
COMPARED = ("semantic_distance", "w1", "accuracy")
SEMANTIC = "semantic_distance"
SERVER_METRICS = ("macro_f1", SEMANTIC)
TOPIC_METRICS = ("npmi", "c_v", "perplexity", "accuracy")
UNCORRECTED = "/prior_correction-none"
LEAKS = (
    ("label distribution TV, attack", "label_inference", "tv"),
    ("label distribution TV, best constant guess", "label_inference", "constant_tv"),
    ("membership AUC, confidence", "membership", "confidence", "auc"),
    ("membership AUC, cooperative LiRA", "membership", "cooperative-lira", "auc"),
    ("membership AUC, distilled LiRA", "membership", "distilled-lira", "auc"),
)
TABLE = re.compile(r"^(<!-- (\S+) (\S.*) -->\n)\n?(?:\|.*\n)*\n?", re.MULTILINE)


@dataclass(frozen=True)
class Column:
    """Table column showing a metric of the model ``row``, or its difference from ``minus``."""

    title: str
    metric: str
    row: str
    minus: str | None = None


def update_page(text: str, runs: Path) -> str:
    """Return the page text with each marked table regenerated from the ``runs`` directory."""

    def table(match: re.Match[str]) -> str:
        folders = [runs / name for name in match[3].split()]
        if not all(folder.is_dir() for folder in folders):
            return match[0]
        lines = TABLES[match[2]](*map(find_config_dir, folders))
        return "\n".join((match[1], *lines, "\n"))

    return TABLE.sub(table, text).rstrip() + "\n"


def scores(run: Path) -> Iterator[str]:
    """Tabulate the classification metrics of the ensemble and students, averaged over seeds."""
    summary = summarize(load_results(run))
    ensemble = summary.row("ensemble") or summary.row("teachers-mean")
    students = [row for row in summary.methods if not row.is_control]
    yield from _header(f"{len(summary.seeds)} seeds", [METRIC_SPECS[name].title for name in SCORES])
    for row in (*([ensemble] if ensemble else []), *students):
        yield _line(
            row.name,
            [format_interval(row.metrics[m].interval, with_bootstrap=True) for m in SCORES],
        )


def gains(run: Path) -> Iterator[str]:
    """Tabulate the differences between each method and its baselines, paired by seed."""
    summary = summarize(load_results(run))
    yield from _header("paired by seed", [METRIC_SPECS[name].title for name in COMPARED])
    for row in summary.methods:
        for name, other in _compared_with(row, summary):
            if other is not None:
                pairs = [_paired(row, other, metric, summary) for metric in COMPARED]
                yield _line(f"{row.name} − {name}", [_difference(pair) for pair in pairs])


def _compared_with(row: SummaryRow, summary: Summary) -> Iterator[tuple[str, SummaryRow | None]]:
    """Yield a method's baselines: cross-entropy, entropy-matched and without prior correction."""
    if row.is_control:
        return
    if row.name.startswith("knot"):
        corrected = not row.name.endswith(UNCORRECTED)
        cross_entropy = next(
            other
            for other in summary.methods
            if other.name.startswith("cross-entropy")
            and corrected != other.name.endswith(UNCORRECTED)
        )
        yield cross_entropy.name, cross_entropy
        yield "entropy-matched", summary.row(CONTROL_PREFIX + row.name)
    yield "uncorrected", summary.row(row.name + UNCORRECTED)


def gains_by_run(*columns: Column) -> Callable[..., Iterator[str]]:
    """Build a table generator with the given columns and one row per run."""

    def table(*runs: Path) -> Iterator[str]:
        yield from _header("paired by seed", [column.title for column in columns])
        for run in runs:
            summary = summarize(load_results(run))
            cells = (_gain(summary, column) for column in columns)
            yield _line(f"{summary.scenario}, {len(summary.seeds)} seeds", list(cells))

    return table


def _gain(summary: Summary, column: Column) -> str:
    row, other = summary.row(column.row), summary.row(column.minus or "")
    if row is None:
        return DASH
    if other is None:
        return format_interval(row.metrics[column.metric].interval)
    return _difference(_paired(row, other, column.metric, summary))


def server_gains(*runs: Path) -> Iterator[str]:
    """Tabulate the effect of the server model relative to the first run, which does not use it.

    Changes are relative to the same loss with size weighting in the first run. The last column is
    relative to the entropy-matched cross-entropy student of the same run.
    """
    titles = [METRIC_SPECS[name].title for name in SERVER_METRICS]
    changes = [f"{title}: change" for title in titles]
    baseline = summarize(load_results(runs[0]))
    yield from _header(
        f"{len(baseline.seeds)} seeds: start, weights",
        [*titles, *changes, f"{METRIC_SPECS[SEMANTIC].title}: − entropy-matched"],
    )
    for run in runs:
        results = load_results(run)
        server = tomllib.loads((results[0].folder.root / "scenario.toml").read_text("utf-8"))[
            "server"
        ]
        cell = "warm start" if server["warm_start"] else "scratch"
        cell += ", server model as teacher" if server["use_as_teacher"] else ""
        summary = summarize(results)
        for row in summary.methods:
            other = baseline.row(CROSS_ENTROPY if row.name.startswith(CROSS_ENTROPY) else KNOT)
            if row.is_control or other is None:
                continue
            values = [format_interval(row.metrics[name].interval) for name in SERVER_METRICS]
            pairs = [compare_to_baseline(row.metrics[m], other.metrics[m]) for m in SERVER_METRICS]
            control = summary.row(CONTROL_PREFIX + row.name)
            vs_control = control and compare_to_baseline(
                row.metrics[SEMANTIC], control.metrics[SEMANTIC]
            )
            yield _line(f"{cell}: {row.name}", [*values, *map(_difference, [*pairs, vs_control])])


def changes(run: Path, other: Path) -> Iterator[str]:
    """Tabulate the accuracies of two runs with the same seeds and their paired differences."""
    first, second = (summarize(load_results(folder)) for folder in (run, other))
    titles = [first.scenario, second.scenario, "difference, paired by seed"]
    yield from _header(f"accuracy, {len(first.seeds)} seeds", titles)
    for row in (*first.baselines, *first.methods):
        if not row.is_control and (same := second.row(row.name)) is not None:
            pair = [r.metrics["accuracy"] for r in (row, same)]
            texts = [format_interval(measured.interval) for measured in pair]
            yield _line(row.name, [*texts, _difference(compare_to_baseline(*pair))])


def standings(run: Path) -> Iterator[str]:
    """Tabulate each model's accuracy and its paired difference from the baseline method."""
    summary = summarize(load_results(run))
    first = summary.row(summary.baseline)
    assert first is not None, "the baseline is one of the methods"
    yield from _header(f"{len(summary.seeds)} seeds", ["accuracy", f"{first.name} − model, paired"])
    for row in (*summary.baselines, *summary.methods):
        if not row.is_control:
            pair = None if row is first else _paired(first, row, "accuracy", summary)
            yield _line(
                row.name,
                [
                    format_interval(row.metrics["accuracy"].interval, with_bootstrap=True),
                    _difference(pair),
                ],
            )


def privacy(run: Path) -> Iterator[str]:
    """Yield utility, epsilon and leakage for the audited privacy sweep that a run belongs to."""
    sweep = read_json(run.parent / "sweep" / "sweep.json")
    yield from _header(f"{len(sweep['seeds'])} seeds", ["Unit", *METRIC_TITLES.values()])
    for trial in sweep["trials"]:
        policy = trial["params"]["privacy"]
        parts = (*policy["mechanism"].values(), policy.get("epsilon"))
        summary = privacy_utility(load_results(run.parent / trial["config_hash"]))
        yield _line("-".join(str(part) for part in parts if part), summary.cells())
    audits = _audits(run.parent / sweep["trials"][0]["config_hash"])
    uniform = aggregate_seeds(
        [_mean_leak(audit["label_inference"], ["uniform_tv"]) for audit in audits]
    )
    measured = {"label_tv": format_interval(uniform.interval)}
    yield _line("a uniform guess", [DASH, *(measured.get(name, DASH) for name in METRIC_TITLES)])


def attacks(run: Path) -> Iterator[str]:
    """Tabulate the first seed's membership inference results, pooled over clients."""
    yield from _header("attack", ["AUC", "TPR at 1% FPR", "epsilon lower bound"])
    for client, attack, auc, rate, _, _, epsilon, _ in membership_rows(_audits(run)[0]):
        if client == "all clients":
            yield _line(attack, [auc, rate, epsilon])


def leaks(*runs: Path) -> Iterator[str]:
    """Tabulate each run's privacy audit metrics, averaged over clients and seeds."""
    yield from _header("mean over clients", [load_results(run)[0].scenario for run in runs])
    audits = [_audits(run) for run in runs]
    for title, group, *keys in LEAKS:
        results = ([_mean_leak(audit[group], keys) for audit in seeds] for seeds in audits)
        yield _line(
            title, [format_interval(aggregate_seeds(values).interval) for values in results]
        )


def _audits(run: Path) -> list[dict[str, Any]]:
    """Load the audit results of a run, skipping seeds that were not audited."""
    files = (read_json_or_none(result.folder.root / "audit.json") for result in load_results(run))
    return [audit for audit in files if audit]


def _mean_leak(group: dict[str, Any], keys: Sequence[str]) -> float | None:
    """Average the metric at the nested path ``keys`` over clients; return None if any lacks it."""
    values = [
        reduce(lambda table, key: table.get(key, {}), keys, client) for client in group.values()
    ]
    return fmean(values) if values and all(isinstance(value, float) for value in values) else None


def topics(run: Path) -> Iterator[str]:
    """Tabulate topic model metrics as medians over seeds, omitting individual teachers."""
    summary = _without_single_teachers(summarize_topics(load_results(run)))
    yield from (line for line in markdown_table(summary).splitlines() if line.startswith("|"))


def _without_single_teachers(summary: Summary) -> Summary:
    """Drop the individual teachers, and also the teacher mean if it equals the best teacher."""
    rows = {row.name: row for row in summary.baselines if not row.name.startswith(TEACHER_PREFIX)}
    if rows[BEST_TEACHERS].metrics == rows[MEAN_TEACHERS].metrics:
        del rows[MEAN_TEACHERS]
    return replace(summary, baselines=tuple(rows.values()))


def topic_gains(run: Path) -> Iterator[str]:
    """Tabulate the paired differences between the first topic student and each other model."""
    summary = _without_single_teachers(summarize_topics(load_results(run)))
    first = summary.methods[0].metrics
    titles = [TOPIC_METRIC_SPECS[name].title for name in TOPIC_METRICS]
    yield from _header(f"{summary.baseline} − model, paired by seed", titles)
    for row in summary.models:
        if row.name != summary.baseline:
            pairs = {m: compare_to_baseline(first[m], row.metrics[m]) for m in TOPIC_METRICS}
            yield _line(
                row.name, [_difference(d, TOPIC_METRIC_SPECS[m].decimals) for m, d in pairs.items()]
            )


KNOT, CROSS_ENTROPY = "knot/sum/size", "cross-entropy"
TABLES: dict[str, Callable[..., Iterator[str]]] = {
    "scores": scores,
    "gains": gains,
    "standings": standings,
    "privacy": privacy,
    "attacks": attacks,
    "leaks": leaks,
    "topics": topics,
    "topic-gains": topic_gains,
    "changes": changes,
    "server-gains": server_gains,
    "knot-gains": gains_by_run(
        Column("SemD: KNOT − cross-entropy", "semantic_distance", KNOT, CROSS_ENTROPY),
        Column("SemD: KNOT − entropy-matched", "semantic_distance", KNOT, CONTROL_PREFIX + KNOT),
        Column("accuracy: KNOT − cross-entropy", "accuracy", KNOT, CROSS_ENTROPY),
        Column(
            "SemD, uncorrected: KNOT − cross-entropy",
            "semantic_distance",
            KNOT + UNCORRECTED,
            CROSS_ENTROPY + UNCORRECTED,
        ),
    ),
    "prior-gains": gains_by_run(
        *(
            Column(f"{name}: {METRIC_SPECS[metric].title}", metric, row, row + UNCORRECTED)
            for name, row in (("cross-entropy", CROSS_ENTROPY), ("KNOT", KNOT))
            for metric in ("accuracy", "macro_f1", "semantic_distance")
        )
    ),
    "lelp-gains": gains_by_run(
        Column("ensemble", "accuracy", "ensemble"),
        Column("`kd`", "accuracy", "kd"),
        *(
            Column(f"`{row}` − `kd`", "accuracy", row, "kd")
            for row in ("lelp", "lelp/tuned", "lelp/random")
        ),
    ),
}


def _paired(
    row: SummaryRow, other: SummaryRow, metric: str, summary: Summary
) -> PairedDifference | None:
    """Return a paired difference, with a test-set bootstrap interval if against the baseline."""
    if other.name == summary.baseline:
        return row.paired.get(metric)
    return compare_to_baseline(row.metrics[metric], other.metrics[metric])


def _difference(difference: PairedDifference | None, decimals: int = 3) -> str:
    """Format a difference, in bold if significant, and count the seeds where it is negative."""
    if difference is None:
        return DASH
    mark = "**" if difference.excludes_zero else ""
    text = format_interval(difference.interval, decimals, signed=True, with_bootstrap=True)
    return f"{mark}{text}{mark}, {difference.num_lower}/{difference.interval.num_seeds}"


def _header(first: str, titles: Sequence[str]) -> Iterator[str]:
    yield _line(first, titles)
    yield "|---" * (len(titles) + 1) + "|"


def _line(name: str, cells: Sequence[str]) -> str:
    return f"| {name} | {' | '.join(cells)} |"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("page", type=Path)
    parser.add_argument("--runs", type=Path, default=Path("runs"), help="directory of the runs")
    arguments = parser.parse_args()
    write_text(arguments.page, update_page(arguments.page.read_text("utf-8"), arguments.runs))

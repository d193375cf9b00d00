"""All seeds of a configuration with topic models, brought together: values, table, JSON."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedkd.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.metrics.intervals import Interval
from fedkd.report.formatting import DASH, interval_text, join_words, number
from fedkd.report.measures import Measure, compare, compare_rows, over_seeds
from fedkd.report.results import SeedResult, load_results
from fedkd.report.run_figures import ModelFigures, RunFigures
from fedkd.report.summary import TEACHER, align_teachers, interval_values
from fedkd.report.table import print_table

MEASURES = {
    "npmi": Measure("NPMI"),
    "c_v": Measure("C_V"),
    "diversity": Measure("Diversity"),
    "irbo": Measure("IRBO"),
    "perplexity": Measure("Perplexity", higher_is_better=False, decimals=0),
    "accuracy": Measure("Accuracy of θ"),
}
BEST_TEACHERS, MEAN_TEACHERS = "teachers: best of each seed", "teachers: mean"
PerSeed = tuple[float | None, ...]
_WIDTH = 30


@dataclass(frozen=True)
class TopicSummary:
    """Every model over all seeds: ``rows`` hold one value a seed for each of MEASURES.

    ``methods`` names the students; the others are compared with the first, ``baseline``.
    """

    scenario: str
    seeds: tuple[int, ...]
    methods: tuple[str, ...]
    rows: Mapping[str, Mapping[str, PerSeed]]

    @property
    def baseline(self) -> str:
        """The student of the first method."""
        return self.methods[0]


def summarise_topics(results: Sequence[SeedResult]) -> TopicSummary:
    """Bring the seeds together, methods first, and add the best and the mean of the teachers."""
    rows: dict[str, dict[str, PerSeed]] = {}
    for seeds in ([r.methods for r in results], align_teachers(results)):
        for name in dict.fromkeys(name for models in seeds for name in models):
            rows[name] = {m: tuple(s.get(name, {}).get(m) for s in seeds) for m in MEASURES}
    teachers = [figures for name, figures in rows.items() if name.startswith(TEACHER)]
    rows[BEST_TEACHERS], rows[MEAN_TEACHERS] = {}, {}
    for name, measure in MEASURES.items():
        best = max if measure.higher_is_better else min
        values_by_seed = [
            [v for figures in teachers if (v := figures[name][seed]) is not None]
            for seed in range(len(results))
        ]
        rows[BEST_TEACHERS][name] = tuple(best(v) if v else None for v in values_by_seed)
        rows[MEAN_TEACHERS][name] = tuple(
            statistics.fmean(v) if v else None for v in values_by_seed
        )
    return TopicSummary(
        scenario=results[0].scenario,
        seeds=tuple(result.seed for result in results),
        methods=tuple(dict.fromkeys(name for result in results for name in result.methods)),
        rows=rows,
    )


def headline(summary: TopicSummary) -> str:
    """Say how coherent the first student's topics are, beside those of the parties' own models."""

    def npmi(name: str) -> Interval | None:
        return over_seeds(summary.rows[name]["npmi"]).interval

    student, mean, best = map(npmi, (summary.baseline, MEAN_TEACHERS, BEST_TEACHERS))
    if student is None:
        return f"The topics of {summary.baseline} have no measure of coherence."
    count = len(summary.seeds)
    seeds = "on one seed" if count == 1 else f"over {count} seeds"
    first = f"The topics of {summary.baseline} reach an NPMI of {interval_text(student)} {seeds}"
    if mean is None or best is None:
        return f"{first}."
    return (
        f"{first}; the parties’ own models reach {number(mean.mean)} on average and "
        f"{number(best.mean)} at best."
    )


def topic_figures(summary: TopicSummary) -> RunFigures:
    """Return the same figures in the shape that every family has."""
    measured = {n: {m: over_seeds(row[m]) for m in MEASURES} for n, row in summary.rows.items()}
    baseline = measured[summary.baseline]
    return RunFigures(
        scenario=summary.scenario,
        seeds=summary.seeds,
        baseline=summary.baseline,
        primary="npmi",
        titles=MEASURES,
        models=tuple(
            ModelFigures(
                name,
                name in summary.methods,
                row,
                paired={} if row is baseline else compare_rows(row, baseline),
            )
            for name, row in measured.items()
        ),
        headline=(headline(summary),),
    )


def print_topic_table(config_folder: Path) -> None:
    """Print median and range of every model's measures over the finished seeds."""
    summary = summarise_topics(load_results(config_folder))
    print_table(
        ["model", *(measure.title for measure in MEASURES.values())],
        [[name, *_cells(row)] for name, row in summary.rows.items()],
        title=f"{summary.scenario}, seeds {join_words(summary.seeds)}",
        essential=(1, 3),
    )


def markdown_table(summary: TopicSummary) -> str:
    """Return medians and ranges as a table for Markdown."""
    lines = [
        f"{summary.scenario}, seeds {list(summary.seeds)}: median (smallest … largest)",
        "",
        f"| {'model':<{_WIDTH}} | {' | '.join(MEASURES)} |",
        f"|{'-' * (_WIDTH + 2)}|{'|'.join(['---'] * len(MEASURES))}|",
        *(
            f"| {name:<{_WIDTH}} | {' | '.join(_cells(row))} |"
            for name, row in summary.rows.items()
        ),
    ]
    return "\n".join(lines) + "\n"


def summary_values(summary: TopicSummary) -> dict[str, Any]:
    """Return the summary as plain values with stable keys, for ``summary.json``.

    ``rows`` {model: {measure: {values: one a seed, median, smallest, largest}}}; ``paired``
    {model: {measure: mean, interval, and on how many seeds it is higher and lower than baseline}}.
    """
    baseline = summary.rows[summary.baseline]
    return {
        VERSION_KEY: FORMAT_VERSION,
        "kind": "topics",
        "scenario": summary.scenario,
        "seeds": list(summary.seeds),
        "best": topic_figures(summary).best_values(),
        "rows": {
            name: {m: {"values": list(row[m]), **_spread(row[m])} for m in MEASURES}
            for name, row in summary.rows.items()
        },
        "paired": {
            name: {m: _paired(row[m], baseline[m]) for m in MEASURES}
            for name, row in summary.rows.items()
            if name != summary.baseline
        },
        "baseline": summary.baseline,
    }


def _spread(values: PerSeed) -> dict[str, float | None]:
    measurements = [value for value in values if value is not None]
    return {
        "median": statistics.median(measurements) if measurements else None,
        "smallest": min(measurements, default=None),
        "largest": max(measurements, default=None),
    }


def _paired(values: PerSeed, baseline: PerSeed) -> dict[str, Any] | None:
    difference = compare(over_seeds(values), over_seeds(baseline))
    if difference is None:
        return None
    counts = {"higher": difference.higher, "lower": difference.lower}
    return interval_values(difference.interval) | counts


def _cells(row: Mapping[str, PerSeed]) -> list[str]:
    """Return median and range of every measure as text."""
    cells = []
    for name, measure in MEASURES.items():
        texts = [f"{v:.{measure.decimals}f}" for v in _spread(row[name]).values() if v is not None]
        if not texts:
            cells.append(DASH)
            continue
        median, low, high = texts
        cells.append(median if low == high else f"{median} ({low} … {high})")
    return cells

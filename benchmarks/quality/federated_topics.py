"""Topic distillation by word queries, with the defaults. See reports/topics.md.

``python -m benchmarks.quality.federated_topics [DATASET ...]`` measures the missing seeds and
updates that page and its plot. The stored results use the OCTIS corpora, from directories under
``FEDKD_DATA``.
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from matplotlib.figure import Figure

from benchmarks.evidence import REPORTS, read_results, write_results
from fedkd._utils.files import write_text
from fedkd.app.report.summary import TEACHER_PREFIX
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.results.seed_result import read_result

RESULTS = Path(__file__).parents[1] / "results" / "federated_topics.json"
PAGE = REPORTS / "topics.md"
PLOT = REPORTS / "topics.svg"
DATASETS = {"20newsgroups": ("20 Newsgroups", 20), "bbc_news": ("BBC News", 10)}
METRICS = {"npmi": "NPMI", "accuracy": "Accuracy", "near_duplicates": "Near-duplicate topics"}
MODELS = {
    "word-counts": "Word counts only (control)",
    "teacher": "Best single teacher",
    "topics": "Student",
    "lda": "LDA on the pooled documents",
}


def measure(dataset: str, seed: int) -> dict[str, Any]:
    """Run one seed. The best teacher is the best value of each metric, chosen on test data."""
    with TemporaryDirectory() as folder:
        values = {
            "name": "federated-topics",
            "seeds": [seed],
            "data": {"source": dataset},
            "clients": {"count": 4, "partition": {"by": "dirichlet", "alpha": 0.3}},
            "topics": {"student": {"num_topics": DATASETS[dataset][1]}},
            "method": [{"name": "topics"}],
            "run": {"output_dir": folder},
        }
        result = read_result(run_scenario(parse_scenario(values)).seeds[0])
    rows = {**result.methods, **result.baselines}
    teachers = [row for name, row in rows.items() if name.startswith(TEACHER_PREFIX)]
    rows["teacher"] = {
        metric: (min if metric == "near_duplicates" else max)(row[metric] for row in teachers)
        for metric in METRICS
    }
    scores = {name: {metric: round(rows[name][metric], 4) for metric in METRICS} for name in MODELS}
    return {"dataset": dataset, "seed": seed, **scores}


def _values(dataset: str, model: str, metric: str) -> list[float]:
    return [row[model][metric] for row in read_results(RESULTS) if row["dataset"] == dataset]


def render() -> str:
    """Return the page with its table of means over the stored seeds."""
    lines = [f"| | | {' | '.join(METRICS.values())} |", "|---|---|--:|--:|--:|"]
    for dataset, (title, num_topics) in DATASETS.items():
        heading = f"{title}, {num_topics} topics, {len(_values(dataset, 'lda', 'npmi'))} seeds"
        for model, name in MODELS.items():
            means = (f"{fmean(_values(dataset, model, metric)):.3f}" for metric in METRICS)
            lines.append(f"| {heading} | {name} | {' | '.join(means).replace('-', '−')} |")
            heading = ""
    table = "\n".join(["<!-- results -->", "", *lines, "", "<!-- end -->"])
    return re.sub(r"(?s)<!-- results -->.*?<!-- end -->", table, PAGE.read_text("utf-8"))


def plot() -> Figure:
    """Draw each model's mean as a bar, and its seeds as dots."""
    figure = Figure(figsize=(8, 3.6), layout="constrained")
    panels = figure.subplots(len(DATASETS), 2, sharey=True)
    colors = ["#1f5c99" if model == "topics" else "#b8c2cc" for model in MODELS]
    for row, (dataset, (title, _)) in zip(panels, DATASETS.items(), strict=True):
        for panel, metric in zip(row, ("accuracy", "npmi"), strict=True):
            seeds = [_values(dataset, model, metric) for model in MODELS]
            panel.barh(list(MODELS.values()), list(map(fmean, seeds)), color=colors)
            for index, values in enumerate(seeds):
                panel.plot(values, [index] * len(values), "k.", markersize=3)
            panel.set_title(f"{title}: {METRICS[metric]}", fontsize=10)
            panel.spines[["top", "right"]].set_visible(False)
    return figure


def main() -> None:
    """Measure the missing seeds, saving after each, and update the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("datasets", nargs="*", default=list(DATASETS))
    parser.add_argument("--seeds", type=int, default=3)
    arguments = parser.parse_args()
    results = read_results(RESULTS)
    for seed in range(arguments.seeds):
        for dataset in arguments.datasets:
            if not any((row["dataset"], row["seed"]) == (dataset, seed) for row in results):
                results.append(measure(dataset, seed))
                write_results(RESULTS, results)
    write_text(PAGE, render())
    plot().savefig(PLOT, metadata={"Date": None})


if __name__ == "__main__":
    main()

"""Run the command for each of the three papers, and update their page's tables and topics.

Run ``python -m benchmarks.quality.papers``. The bundled scenarios run unchanged, so the page
shows what a reader's own command prints. Controls that do better with another length of training
run a second time. Delete ``results/papers.json`` to measure them again.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

import matplotlib as mpl
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

import fedkd
from benchmarks.evidence import Record, grid, measure_or_exit, read_results
from benchmarks.quality.full.plots import GRAY, STYLE, TEAL, widen_x_axis
from benchmarks.quality.settings import method
from fedkd._utils.files import write_text
from fedkd.metrics.intervals import confidence_interval
from fedkd.results.formatting import format_interval

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "benchmarks" / "results" / "papers.json"
PAGE = ROOT / "docs" / "papers.md"
PLOT = ROOT / "docs" / "assets" / "papers.svg"
NUM_TOPICS_SHOWN = 5
NUM_WORDS_SHOWN = 7


@dataclass(frozen=True)
class Paper:
    """What the page shows of one scenario.

    Attributes:
        title: The heading of its panel in the plot.
        metrics: The heading of each metric's column. The first metric is plotted.
        rows: A description of each row of the results. The first is the paper's method.
        retrained: The overrides of a second run, which adds rows. All students of one run share
            their schedule, and the one that suits the method need not suit its controls.
    """

    title: str
    metrics: dict[str, str]
    rows: dict[str, str]
    retrained: dict[str, Any] = field(default_factory=dict)


PAPERS = {
    "knot-biased-rater": Paper(
        "KNOT, on SST-5",
        {"min_cost": "Cost (lower is better)", "accuracy": "Accuracy"},
        {
            "knot/sum": "KNOT with the paper's objective",
            "median": "Cross-entropy to the teachers' median",
            "knot": "KNOT with the default objective",
            "cross-entropy": "Cross-entropy to the teachers' mean",
        },
    ),
    "lelp-clinc150": Paper(
        "LELP, on CLINC150",
        {"accuracy": "Accuracy", "nll": "Log loss"},
        {
            "lelp": "LELP",
            "embedding-distillation": "Imitating the teacher's whole embeddings",
            "kd": "Distillation with a tuned temperature",
            "embeddings/longer": "Imitating the embeddings, five times as long",
            "kd/longer": "Distillation, five times as long",
        },
        {
            "student.max_steps": 3000,
            "method": [
                method("embedding-distillation", "embeddings/longer"),
                method("kd", "kd/longer", temperature=2),  # Tuning chooses 2 in the first seed.
            ],
        },
    ),
    "topics-federated-m10": Paper(
        "Topics, on M10",
        {"accuracy": "Accuracy", "npmi": "Coherence (NPMI)"},
        {
            "topic-distillation": "Distillation with fedkd's loss",
            "paper-loss": "Distillation with the paper's loss",
            "uniform-labels": "Flat soft labels, without teachers",
            "uniform/shorter": "The same, stopped after 300 of 1,000 steps",
            "undistilled": "The public titles alone",
            "topic-clusters": "Federated clustering",
        },
        {
            "topics.student.epochs": 50,
            "algorithm": [{"name": "topic-distillation"}],
            "method": [method("topics", "uniform/shorter", control="uniform")],
        },
    ),
}


def measure(scenario: str) -> Record:
    """Return each row's scores in every seed, and a topic model's words in the first seed."""
    paper = PAPERS[scenario]
    result = fedkd.run(scenario)
    record: Record = {}
    if "npmi" in paper.metrics:
        topics = result.experiment(next(iter(paper.rows))).student.top_words(NUM_WORDS_SHOWN)
        record["topics"] = [" ".join(word for word, _ in topic) for topic in topics]
    tables = [result.seed_metrics]
    if paper.retrained:
        tables.append(fedkd.run(scenario, paper.retrained | {"run.baselines": False}).seed_metrics)
    scores = pd.concat(tables)[list(paper.metrics)].round(6)
    return {"scores": {row: scores.loc[row].to_dict("list") for row in paper.rows}} | record


def format_table(record: Record) -> str:
    """Return a Markdown table of each row's mean and standard deviation over the seeds."""
    paper = PAPERS[record["scenario"]]
    header = ["Row", "What it is", *paper.metrics.values()]
    lines = [header, ["---"] * len(header)]
    for row, description in paper.rows.items():
        intervals = (confidence_interval(record["scores"][row][name]) for name in paper.metrics)
        lines.append([f"`{row}`", description, *map(format_interval, intervals)])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def render() -> str:
    """Return the page with the stored results after each ``<!-- paper:NAME -->``."""
    blocks = {}
    for record in read_results(RESULTS):
        blocks[record["scenario"]] = format_table(record)
        if "topics" in record:
            blocks["topics"] = "\n".join(["```text", *record["topics"][:NUM_TOPICS_SHOWN], "```"])
    marker = re.compile(r"(<!-- paper:(\S+) -->\n).*?(?=<!-- end -->)", re.DOTALL)
    return marker.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n\n", PAGE.read_text("utf-8"))


def plotted_hash() -> str:
    """Hash the plotted results. The plot stores it, so that a test can detect a stale one."""
    scores = [record["scores"] for record in read_results(RESULTS)]
    return hashlib.sha256(repr(scores).encode()).hexdigest()


def _draw(ax: Axes, record: Record) -> None:
    """Draw each seed's score as a dot, and the mean as a line."""
    paper = PAPERS[record["scenario"]]
    metric, label = next(iter(paper.metrics.items()))
    for position, row in enumerate(paper.rows):
        values = record["scores"][row][metric]
        color = TEAL if position == 0 else GRAY
        ax.scatter(values, [position] * len(values), color=color, alpha=0.6, s=18, linewidths=0)
        ax.vlines(fmean(values), position - 0.25, position + 0.25, color=color, linewidth=2)
    ax.set(title=paper.title, xlabel=label, ylim=(len(paper.rows) - 0.5, -0.5))
    ax.set_yticks(range(len(paper.rows)), list(paper.rows))
    ax.grid(axis="y", color="#eeeeee")
    ax.set_axisbelow(True)
    ax.locator_params(axis="x", nbins=4)
    widen_x_axis(ax)


def main() -> None:
    """Measure what is missing, and update the page and the plot, which the README shows too."""
    measure_or_exit(RESULTS, grid(scenario=PAPERS), measure)
    write_text(PAGE, render())
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(9.5, 2.5), layout="constrained")
        for ax, record in zip(figure.subplots(1, len(PAPERS)), read_results(RESULTS), strict=True):
            _draw(ax, record)
        figure.savefig(PLOT, metadata={"Date": None, "Identifier": plotted_hash()})


if __name__ == "__main__":
    main()

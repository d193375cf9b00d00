"""Each of the three papers' methods, in the bundled scenario that shows it with its baselines.

The scenarios run unchanged, so a page shows what a reader's own command prints. Baselines that do
better with another length of training run a second time.
"""

from dataclasses import dataclass, field
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any

import pandas as pd

import fedkd
from benchmarks.evidence import Record, grid
from benchmarks.experiment import Experiment, Results, format_table
from benchmarks.quality.settings import method
from fedkd.metrics.intervals import confidence_interval
from fedkd.results.formatting import format_interval

NUM_TOPICS_SHOWN = 5
NUM_WORDS_SHOWN = 7


@dataclass(frozen=True)
class Paper:
    """What the page shows of one scenario.

    Attributes:
        metrics: The heading of each metric's column.
        rows: A description of each row of the results. The first is the paper's method.
        retrained: The overrides of a second run, which adds rows. All students of one run share
            their schedule, and the one that suits the method need not suit its baselines.
    """

    metrics: dict[str, str]
    rows: dict[str, str]
    retrained: dict[str, Any] = field(default_factory=dict)


PAPERS = {
    "knot-biased-rater": Paper(
        {"min_cost": "Cost (lower is better)", "accuracy": "Accuracy"},
        {
            "knot/sum": "KNOT with the paper's objective",
            "median": "Cross-entropy to the teachers' median",
            "knot": "KNOT with the default objective",
            "cross-entropy": "Cross-entropy to the teachers' mean",
        },
    ),
    "lelp-clinc150": Paper(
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
        {"accuracy": "Accuracy", "npmi": "Coherence (NPMI)"},
        {
            "topic-distillation": "Distillation with fedkd's loss",
            "paper-loss": "Distillation with the paper's loss",
            "uniform-labels": "Flat soft labels, without teachers",
            "undistilled": "The public titles alone",
            "topic-clusters": "Federated clustering",
        },
    ),
}


def measure(case: str, run: str) -> Record:
    """Return each row's scores in every seed, and a topic model's words in the first seed."""
    paper = PAPERS[case]
    record: Record = {}
    with TemporaryDirectory() as folder:
        output = {"run.output_dir": folder}
        result = fedkd.run(case, output)
        if "npmi" in paper.metrics:
            topics = result.experiment(next(iter(paper.rows))).student.top_words(NUM_WORDS_SHOWN)
            record["topics"] = [" ".join(word for word, _ in topic) for topic in topics]
        tables = [result.seed_metrics]
        if paper.retrained:
            overrides = paper.retrained | output | {"run.baselines": False}
            tables.append(fedkd.run(case, overrides).seed_metrics)
    scores = pd.concat(tables)[list(paper.metrics)].round(6)
    return {"scores": {row: scores.loc[row].to_dict("list") for row in paper.rows}} | record


def _table(scenario: str, results: Results) -> str:
    """Tabulate each row's mean and standard deviation over the seeds."""
    paper = PAPERS[scenario]
    (record,) = results.of(scenario, "fedkd")
    rows = []
    for row, description in paper.rows.items():
        intervals = (confidence_interval(record["scores"][row][name]) for name in paper.metrics)
        rows.append([f"`{row}`", description, *map(format_interval, intervals)])
    return format_table(["Row", "What it is", *paper.metrics.values()], rows)


def _topics(results: Results) -> str:
    (record,) = results.of("topics-federated-m10", "fedkd")
    return "\n".join(["```text", *record["topics"][:NUM_TOPICS_SHOWN], "```"])


EXPERIMENT = Experiment(
    "papers",
    grid(case=PAPERS, run=["fedkd"]),
    measure,
    {"topics": _topics, **{scenario: partial(_table, scenario) for scenario in PAPERS}},
)

"""Generate the tables between ``<!-- results:NAME -->`` and ``<!-- end -->`` in the page."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.quality.suite.comparison import DATASETS
from benchmarks.quality.suite.papers import CONTROL
from benchmarks.quality.suite.runs import RESULTS, load_records
from fedkd.app.report.formatting import DASH, format_interval
from fedkd.app.tasks.topics.report.summary import BEST_TEACHERS
from fedkd.metrics.intervals import confidence_interval, paired_difference

PAGE = Path(__file__).parents[3] / "docs" / "benchmark.md"
_MARKER = re.compile(r"(<!-- results:(\S+) -->\n).*?(<!-- end -->)", re.DOTALL)
TITLES = {
    "local-only": "Local-only",
    "averaging": "Plain averaging",
    "fedmd": "FedMD",
    "feddf": "FedDF",
    "ds-fl": "DS-FL",
    "lelp": "LELP",
    "knot": "KNOT",
    "fedavg": "FedAvg",
    "fedprox": "FedProx",
    "centralized": "Centralized",
}
ABLATION = {
    "averaging": "Plain averaging",
    "cross-entropy/size": "+ size weights",
    "cross-entropy/prior": "+ prior correction",
    "cross-entropy": "+ open-set weights",
    "knot": "+ transport loss (KNOT)",
    ("knot", "cross-entropy"): "Effect of the transport loss",
    "knot/paper": "KNOT's original loss, size weights",
    "feddf/open-set": "FedDF, 1 round, our weights",
}


def by_seed(experiment: str, setting: str, method: str, metric: str = "accuracy") -> dict[int, Any]:
    records = load_records(RESULTS, experiment).items()
    return {key[2]: record[metric] for key, record in records if key[:2] == (setting, method)}


def cell(
    experiment: str, setting: str, row: str | tuple[str, str], metric: str = "accuracy"
) -> str:
    """Format a method's mean and interval, or the paired difference of two, bold if significant."""
    names = [row] if isinstance(row, str) else row
    columns = [by_seed(experiment, setting, name, metric) for name in names]
    seeds = sorted(set.intersection(*map(set, columns)))
    values = [[column[seed] for seed in seeds] for column in columns]
    decimals = 0 if metric == "perplexity" else 3
    if not seeds:
        return DASH
    if isinstance(row, str):
        return format_interval(confidence_interval(*values), decimals)
    difference = paired_difference(*values)
    text = format_interval(difference.interval, decimals, signed=True)
    return f"**{text}**" if difference.excludes_zero else text


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = (f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))
    return "\n".join(lines).replace(" ± ", "\N{NO-BREAK SPACE}±\N{NO-BREAK SPACE}")


def _by_dataset(setting: str, rows: Mapping[Any, str], text: Callable[..., str] = cell) -> str:
    names = [name for name in DATASETS if by_seed(name, setting, "knot")]
    return _table(
        ["", *(DATASETS[name].title for name in names)],
        ([title, *(text(name, setting, row) for name in names)] for row, title in rows.items()),
    )


def _megabytes(dataset: str, setting: str, method: str) -> str:
    traffic = [by_seed(dataset, setting, method, direction) for direction in ("up", "down")]
    return " / ".join(f"{fmean(t.values()) / 1e6:.1f}" for t in traffic if t) or DASH


def _by_task(experiment: str, tasks: Mapping[str, str], *rows: tuple[str, Any, str]) -> str:
    """Tabulate rows of (title, method or pair of methods, metric)."""
    return _table(
        ["", *tasks.values()],
        ([title, *(cell(experiment, task, *row) for task in tasks)] for title, *row in rows),
    )


def _topics(setting: str) -> str:
    rows = {
        BEST_TEACHERS: "Best teacher",
        "no-teacher": "Student without teachers",
        "uniform": "Student with uniform soft labels",
        "topics": "Distilled student",
        "lda": "LDA on the pooled private data",
        ("topics", "no-teacher"): "Distilled − without teachers",
        ("topics", "uniform"): "Distilled − uniform",
    }
    metrics = {"npmi": "NPMI ↑", "diversity": "Diversity ↑", "perplexity": "Perplexity ↓"}
    lines = ([rows[row], *(cell("topics", setting, row, m) for m in metrics)] for row in rows)
    return _table(["", *metrics.values()], (line for line in lines if line[1] != DASH))


def render() -> str:
    """Return the text of the page with all tables updated from the committed results."""
    accuracy = TITLES | {("knot", "fedavg"): "KNOT − FedAvg"}
    senders = {name: TITLES[name] for name in ("knot", "lelp", "feddf", "fedavg")}
    tables = {
        "non-iid": _by_dataset("non-iid", accuracy),
        "iid": _by_dataset("iid", accuracy),
        "ablation": _by_dataset("non-iid", ABLATION),
        "traffic": _by_dataset("non-iid", senders, _megabytes),
        "knot": _by_task(
            "knot-paper",
            {"sentiment": "Stars", "emotion": "Emotions", "nli": "NLI", "fine-tuned": "Fine-tuned"},
            ("SD of cross-entropy", "cross-entropy", "semantic_distance"),
            ("SD, KNOT − cross-entropy", ("knot", "cross-entropy"), "semantic_distance"),
            ("SD, KNOT − control", ("knot", CONTROL), "semantic_distance"),
            ("Accuracy of cross-entropy", "cross-entropy", "accuracy"),
            ("Accuracy, KNOT − cross-entropy", ("knot", "cross-entropy"), "accuracy"),
        ),
        "lelp": _by_task(
            "lelp-paper",
            {"subclasses": "Binary CLINC150", "sentiment": "SST-2", "fine-tuned": "Fine-tuned"},
            ("Accuracy of KD", "kd", "accuracy"),
            ("LELP − KD", ("lelp", "kd"), "accuracy"),
            ("LELP with the paper's loss − KD", ("joint", "kd"), "accuracy"),
        ),
        **{setting: _topics(setting) for setting in ("federated", "one-teacher")},
    }
    return _MARKER.sub(lambda m: f"{m[1]}\n{tables[m[2]]}\n\n{m[3]}", PAGE.read_text("utf-8"))

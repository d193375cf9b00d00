"""Both topic algorithms with their defaults, beside their controls. See reports/topics.md.

``python -m benchmarks.quality.federated_topics [DATASET ...]`` measures what is missing, and
updates that page and its plot. Each dataset is a directory under ``FEDKD_DATA``. It has an OCTIS
corpus, and the raw texts of that corpus's rows in ``train.csv`` and ``test.csv``. Pooled LDA needs
the extra ``benchmarks``.
"""

from __future__ import annotations

import argparse
import os
import re
from importlib import import_module
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.figure import Figure

import fedkd
from benchmarks.evidence import REPORTS, grid, measure_or_exit, read_results
from fedkd._utils.files import write_text
from fedkd.topics.metrics.evaluation import score_proportions, score_topics

RESULTS = Path(__file__).parents[1] / "results" / "federated_topics.json"
PAGE = REPORTS / "topics.md"
PLOT = REPORTS / "topics.svg"
DATASETS = {"20newsgroups": ("20 Newsgroups", 20), "bbc_news": ("BBC", 10), "m10": ("M10", 20)}
METRICS = {"npmi": "NPMI", "diversity": "Diversity", "accuracy": "Accuracy", "nmi": "NMI"}
MINILM = {"topics.encoder": "sentence-transformers/all-MiniLM-L6-v2"}
MASKED = {"privacy.secure_aggregation": True, "run.baselines": False}
METHODS = [
    {"name": "topics"},
    {"name": "topics", "display_name": "paper", "loss": "paper"},
    {"name": "topics", "display_name": "uniform", "control": "uniform"},
    {"name": "topics", "display_name": "paper-uniform", "loss": "paper", "control": "uniform"},
    {"name": "topics", "display_name": "undistilled", "control": "undistilled"},
]
DISTILLED = {**MINILM, "topics.public_fraction": 0.1}
UNROUTED = {"privacy.allow": ["defaults", "-cluster_sums"], "run.baselines": False}
CASES: dict[str, dict[str, Any]] = {
    "minilm": MINILM,
    "minilm-masked": MINILM | MASKED,
    "tfidf": {},
    "tfidf-masked": MASKED,
    "distilled": {**DISTILLED, "method": METHODS},
    "unrouted": DISTILLED | UNROUTED,
    "lda": {},
}
# The rows of each table, as a case and the name of one of its models.
TABLES = {
    "clusters": {
        "**Clusters, MiniLM**": ("minilm", "topic-clusters"),
        "The same with secure aggregation": ("minilm-masked", "topic-clusters"),
        "Best site alone, MiniLM": ("minilm", "best site alone"),
        "Pooled documents, MiniLM": ("minilm", "pooled"),
        "**Clusters, TF-IDF**": ("tfidf", "topic-clusters"),
        "The same, masked": ("tfidf-masked", "topic-clusters"),
        "Best site alone, TF-IDF": ("tfidf", "best site alone"),
        "Pooled documents, TF-IDF": ("tfidf", "pooled"),
        "Pooled LDA": ("lda", "lda"),
    },
    "distillation": {
        "**Distillation**": ("distilled", "topic-distillation"),
        "Without routing": ("unrouted", "topic-distillation"),
        "The paper's loss": ("distilled", "paper"),
        "Uniform labels, fedkd's loss": ("distilled", "uniform"),
        "Uniform labels, the paper's loss": ("distilled", "paper-uniform"),
        "Public documents alone": ("distilled", "undistilled"),
        "Best teacher": ("distilled", "best site alone"),
        "Pooled ZeroShotTM": ("distilled", "pooled"),
    },
}


def read_splits(dataset: str) -> dict[str, pd.DataFrame]:
    """Return the training and test documents, each with its raw "text" and OCTIS's "lemmas"."""
    folder = Path(os.environ["FEDKD_DATA"], dataset)
    rows = [line.split("\t") for line in (folder / "corpus.tsv").read_text("utf-8").splitlines()]
    return {
        split: pd.read_csv(folder / f"{split}.csv")[["text", "label"]].assign(
            lemmas=[row[0] for row in rows if row[1] == split]
        )
        for split in ("train", "test")
    }


def measure(dataset: str, case: str, seed: int) -> dict[str, Any]:
    """Return the scores of each model of one run with four Dirichlet(0.3) sites."""
    splits = read_splits(dataset)
    num_topics = DATASETS[dataset][1]
    if case == "lda":
        scores = {"lda": _score_lda(splits, num_topics, seed)}
    else:
        settings = {
            "name": "federated-topics",
            "seeds": [seed],
            "data": {"source": splits, "on_bad_rows": "drop"},
            "clients": {"count": 4, "partition": {"by": "dirichlet", "alpha": 0.3}},
            "topics": {"words_column": "lemmas", "student": {"num_topics": num_topics}},
        }
        scores = fedkd.run(settings, CASES[case], fresh=True).metrics.to_dict("index")
    rounded = {name: {m: round(row[m], 4) for m in METRICS} for name, row in scores.items()}
    return {"models": rounded}


def _score_lda(splits: dict[str, pd.DataFrame], num_topics: int, seed: int) -> dict[str, Any]:
    """Fit tomotopy's Gibbs sampler to the pooled training documents."""
    model = import_module("tomotopy").LDAModel(k=num_topics, alpha=0.1, eta=0.01, seed=seed)
    for lemmas in splits["train"].lemmas:
        model.add_doc(lemmas.split())
    model.train(300, workers=1)
    test = splits["test"]
    proportions, _ = model.infer([model.make_doc(text.split()) for text in test.lemmas], workers=1)
    topics = [[word for word, _ in model.get_topic_words(k)] for k in range(num_topics)]
    reference = [text for frame in splits.values() for text in frame.lemmas]
    labels = pd.factorize(test.label)[0]
    return score_topics(topics, reference) | score_proportions(np.array(proportions), labels)


def _values(dataset: str, row: tuple[str, str], metric: str) -> list[float]:
    case, model = row
    records = (r for r in read_results(RESULTS) if (r["dataset"], r["case"]) == (dataset, case))
    return [record["models"][model][metric] for record in records]


def render() -> str:
    """Return the page with its tables of means over the stored seeds."""
    page = PAGE.read_text("utf-8")
    for table, rows in TABLES.items():
        lines = [f"| | | {' | '.join(METRICS.values())} | Seeds |", "|---|---|--:|--:|--:|--:|--:|"]
        for dataset, (title, _) in DATASETS.items():
            measured = {name: row for name, row in rows.items() if _values(dataset, row, "npmi")}
            for index, (name, row) in enumerate(measured.items()):
                means = " | ".join(f"{fmean(_values(dataset, row, m)):.3f}" for m in METRICS)
                count = len(_values(dataset, row, "npmi"))
                lines.append(
                    f"| {'' if index else title} | {name} | {means.replace('-', '−')} | {count} |"
                )
        text = "\n".join([f"<!-- {table} -->", "", *lines, "", "<!-- end -->"])
        page = re.sub(rf"(?s)<!-- {table} -->.*?<!-- end -->", text, page)
    return page


def plot() -> Figure:
    """Draw the mean of the clusters and of each control as a bar, and their seeds as dots."""
    rows = {name: row for name, row in TABLES["clusters"].items() if "masked" not in row[0]}
    figure = Figure(figsize=(8, 6), layout="constrained")
    panels = figure.subplots(len(DATASETS), 2, sharey=True)
    names = [name.strip("*") for name in rows]
    colors = ["#1f5c99" if model == "topic-clusters" else "#b8c2cc" for _, model in rows.values()]
    for pair, (dataset, (title, _)) in zip(panels, DATASETS.items(), strict=True):
        for panel, metric in zip(pair, ("accuracy", "npmi"), strict=True):
            seeds = [_values(dataset, row, metric) for row in rows.values()]
            panel.barh(names, [fmean(values or [0]) for values in seeds], color=colors)
            for index, values in enumerate(seeds):
                panel.plot(values, [index] * len(values), "k.", markersize=3)
            panel.set_title(f"{title}: {METRICS[metric]}", fontsize=10)
            panel.spines[["top", "right"]].set_visible(False)
    panels[0, 0].invert_yaxis()
    return figure


def main() -> None:
    """Measure what is missing, saving after each run, and update the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("datasets", nargs="*", default=list(DATASETS))
    parser.add_argument("--cases", nargs="*", default=list(CASES))
    parser.add_argument("--seeds", type=int, default=3)
    arguments = parser.parse_args()
    keys = grid(seed=range(arguments.seeds), dataset=arguments.datasets, case=arguments.cases)
    measure_or_exit(RESULTS, keys, measure)
    write_text(PAGE, render())
    plot().savefig(PLOT, metadata={"Date": None})


if __name__ == "__main__":
    main()

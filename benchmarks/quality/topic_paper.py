"""The experiment of Adhya & Sanyal (ECIR 2023), with controls. See reports/topic-paper.md.

``python -m benchmarks.quality.topic_paper [CORPUS ...]`` trains the missing models and updates that
page. It calls the library's training functions, which ``fedkd run topics-m10`` also uses.
"""

from __future__ import annotations

import argparse
import re
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy import stats

from benchmarks.evidence import REPORTS, read_results, write_results
from fedkd._utils.cache.stages import shared_cache_dir
from fedkd._utils.files import write_text
from fedkd._utils.progress import disable_progress
from fedkd.topics.config import HiddenSizes, TopicModelConfig
from fedkd.topics.data.corpus import load_corpus
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.loss import TopicDistillationLoss, TopicTargets
from fedkd.topics.method import TopicMethod
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.metrics.evaluation import TopicEvaluator
from fedkd.topics.metrics.quality import downstream_accuracy
from fedkd.topics.model.factory import train_model
from fedkd.topics.model.inference import (
    infer_posterior,
    infer_proportions,
    topic_word_scores,
    word_distributions,
)
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import student_settings, teacher_settings
from fedkd.topics.model.text_encoder import embed_documents
from fedkd.topics.model.training import Objective, negative_elbo

RESULTS = Path(__file__).parents[1] / "results" / "topic_paper.json"
PAGE = REPORTS / "topic-paper.md"
STUDENT_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
NUM_TOPICS = 50
EPOCHS = 100
# The authors' settings for M10 with 50 topics. They are not tuned again for 20 Newsgroups.
DISTILLED = TopicMethod(
    alpha=0.8, temperature=1.0, soft_label="repo", latent_weight=1.0, standardize=False
)
UNIFORM = TopicMethod(alpha=0.8, temperature=1.0, control="uniform")
ALONE = TopicMethod(alpha=0.0)
SIZES: dict[str, HiddenSizes] = {"wide": "vocabulary", "small": (100, 100)}
METHODS = {"alone": ALONE, "distilled": DISTILLED, "uniform control": UNIFORM}
MODELS = ("teacher", *(f"{size}, {method}" for size in SIZES for method in METHODS))
COLUMNS = {
    "npmi_beta": "NPMI (raw β)",
    "npmi": "NPMI (logits)",
    "c_v": "C_V",
    "diversity": "Diversity",
    "accuracy": "Accuracy",
}


@dataclass(frozen=True)
class Setup:
    """A corpus, its teacher's encoder, and how much of the experiment a CPU can afford."""

    teacher_encoder: str
    num_seeds: int
    num_documents: int | None = None


SETUPS = {
    "m10": Setup("sentence-transformers/all-mpnet-base-v2", 5),
    "20newsgroups": Setup("sentence-transformers/all-MiniLM-L12-v2", 3, 4000),
}


class Experiment:
    """One corpus, on all of which both the teacher and the students train, as in the paper."""

    def __init__(self, source: str) -> None:
        self.setup = SETUPS[source]
        corpus = load_corpus(source)
        assert corpus.labels is not None
        rows = np.random.default_rng(0).permutation(len(corpus))[: self.setup.num_documents]
        self.texts = [corpus.texts[row] for row in rows]
        self.labels = corpus.labels[rows]
        self.splits = corpus.splits[rows]
        self.bags = Vocabulary(corpus.vocabulary).to_bow(self.texts)
        self.evaluator = TopicEvaluator.from_texts(corpus.texts, corpus.vocabulary)

    @cached_property
    def teacher_inputs(self) -> DocumentInputs:
        return self._embed(self.setup.teacher_encoder)

    @cached_property
    def student_inputs(self) -> DocumentInputs:
        return self._embed(STUDENT_ENCODER)

    def _embed(self, encoder: str) -> DocumentInputs:
        cache = shared_cache_dir("runs") or Path("runs", ".cache")
        return DocumentInputs(self.bags, embed_documents(self.texts, encoder, cache))

    def train_teacher(self, seed: int) -> TopicNetwork:
        config = TopicModelConfig(
            inputs="combined", num_topics=NUM_TOPICS, arch="collapsed", epochs=EPOCHS
        )
        settings = teacher_settings(config, self.setup.teacher_encoder)
        # Another seed than the students', so that they share no initial weights.
        return train_model(settings, self.teacher_inputs, seed=1000 + seed)[0]

    def train_student(self, name: str, teacher: TopicNetwork, seed: int) -> TopicNetwork:
        size, method = name.split(", ")
        config = TopicModelConfig(
            inputs="zero-shot", num_topics=NUM_TOPICS, hidden_sizes=SIZES[size], epochs=EPOCHS
        )
        settings = student_settings(config, STUDENT_ENCODER)
        objective = self._objective(METHODS[method], teacher, seed)
        return train_model(settings, self.student_inputs, seed=seed, objective=objective)[0]

    def _objective(self, method: TopicMethod, teacher: TopicNetwork, seed: int) -> Objective:
        if not method.alpha:
            return negative_elbo
        if method.control == "uniform":
            uniform = torch.full(self.bags.shape, 1 / self.bags.shape[1])
            return TopicDistillationLoss(TopicTargets(uniform), method)
        mean, log_variance = infer_posterior(teacher, self.teacher_inputs)
        words = word_distributions(
            teacher, mean, log_variance, samples=10, seed=seed, normalized=False
        )
        arrays = (words, mean, np.exp(0.5 * log_variance))
        targets = TopicTargets(*(torch.from_numpy(array).float() for array in arrays))
        return TopicDistillationLoss(targets, method)

    def evaluate(self, network: TopicNetwork, inputs: DocumentInputs) -> dict[str, Any]:
        scores = self.evaluator.evaluate(top_words(topic_word_scores(network)))
        by_beta = self.evaluator.evaluate(top_words(network.beta.detach().numpy()))
        theta = infer_proportions(network, inputs)
        scores["npmi_beta"] = by_beta["npmi"]
        scores["accuracy"] = downstream_accuracy(theta, self.labels, self.splits)
        size = sum(weights.numel() for weights in network.parameters())
        return {"parameters": size} | {name: round(float(scores[name]), 4) for name in COLUMNS}


def measure(source: str, seeds: list[int] | None) -> None:
    """Train the models that have no stored result, saving after each one."""
    experiment = Experiment(source)
    for seed in seeds or range(SETUPS[source].num_seeds):
        stored = [r for r in read_results(RESULTS) if (r["corpus"], r["seed"]) == (source, seed)]
        missing = [name for name in MODELS if name not in {r["model"] for r in stored}]
        if not missing:
            continue
        teacher = experiment.train_teacher(seed)
        for name in missing:
            if name == "teacher":
                scores = experiment.evaluate(teacher, experiment.teacher_inputs)
            else:
                student = experiment.train_student(name, teacher, seed)
                scores = experiment.evaluate(student, experiment.student_inputs)
            record = {"corpus": source, "seed": seed, "model": name, **scores}
            print(record, flush=True)
            write_results(RESULTS, [*read_results(RESULTS), record])


def score_table(runs: list[dict[str, Any]]) -> list[str]:
    """Return the Markdown rows of each model's mean scores on one corpus."""
    lines = [
        f"| Model | Seeds | Parameters | {' | '.join(COLUMNS.values())} |",
        "|---" * (3 + len(COLUMNS)) + "|",
    ]
    for model in MODELS:
        if rows := [run for run in runs if run["model"] == model]:
            means = (f"{np.mean([row[column] for row in rows]):.3f}" for column in COLUMNS)
            size = f"{rows[0]['parameters'] / 1e6:.2f} M"
            lines.append(f"| {' | '.join((model.capitalize(), str(len(rows)), size, *means))} |")
    return lines


def difference_table(runs: list[dict[str, Any]]) -> list[str]:
    """Return the Markdown rows of the paired differences, with 95% t intervals if possible."""
    columns = ("npmi_beta", "npmi", "accuracy")
    lines = [f"| Difference | {' | '.join(COLUMNS[c] for c in columns)} |", "|---" * 4 + "|"]
    by_model = {m: {run["seed"]: run for run in runs if run["model"] == m} for m in MODELS}
    for size in SIZES:
        distilled = by_model[f"{size}, distilled"]
        for control in ("alone", "uniform control"):
            other = by_model[f"{size}, {control}"]
            seeds = distilled.keys() & other.keys()
            if not seeds:
                continue
            cells = [f"{size.capitalize()}: distilled − {control}"]
            for column in columns:
                gains = [distilled[seed][column] - other[seed][column] for seed in seeds]
                cells.append(f"{np.mean(gains):+.3f}")
                if len(gains) > 1:
                    cells[-1] += f" ± {stats.t.ppf(0.975, len(gains) - 1) * stats.sem(gains):.3f}"
            lines.append(f"| {' | '.join(cells)} |")
    return lines


def render() -> str:
    """Return the page with the tables of the stored results."""
    page = PAGE.read_text(encoding="utf-8")
    for source in SETUPS:
        runs = [run for run in read_results(RESULTS) if run["corpus"] == source]
        tables = "\n".join([*score_table(runs), "", *difference_table(runs), ""]) if runs else ""
        section = rf"(?s)(?<=<!-- {source} -->\n).*?(?=<!-- end -->)"
        page = re.sub(section, tables, page, count=1)
    return page


def main() -> None:
    """Measure the requested corpora, by default both, and update the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("corpora", nargs="*", metavar="CORPUS", help=" or ".join(SETUPS))
    parser.add_argument("--seeds", nargs="*", type=int)
    args = parser.parse_args()
    if unknown := sorted(set(args.corpora) - set(SETUPS)):
        parser.error(f"Unknown corpora: {', '.join(unknown)}")
    with disable_progress():
        for source in args.corpora or SETUPS:
            measure(source, args.seeds)
    write_text(PAGE, render())


if __name__ == "__main__":
    main()

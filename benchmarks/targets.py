"""Evaluate prior correction and the automatic selection of its strength.

    FEDKD_DATA=… python -m benchmarks.targets measure benchmarks/results/targets.json
    FEDKD_DATA=… python -m benchmarks.targets measure benchmarks/results/targets.json \\
        --encoder DIR --cache DIR
    python -m benchmarks.targets tables benchmarks/results/targets.json

Four teachers with the student's architecture predict on 2,000 transfer samples. Two students train
on the size-weighted mixture, with and without prior correction, and a third on the true labels. All
use the same test set. Cases already in the results file are skipped.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
from torch import Tensor

from benchmarks.evidence import (
    command_line,
    format_difference,
    read_results,
    scores,
    write_predictions,
    write_results,
)
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import mean_predictions, prior_correction_factors, tune_prior_strength
from fedkd.data.corpus import load_corpus
from fedkd.data.label_space import build_label_space
from fedkd.data.partition import partition
from fedkd.data.samples import Samples
from fedkd.data.transfer import split_transfer_set
from fedkd.methods.aggregation import apply_aggregation_config, apply_same_aggregation
from fedkd.methods.baselines import CrossEntropy
from fedkd.models import TrainableModel, parse_model
from fedkd.models.determinism import single_thread
from fedkd.models.inputs import ModelInputs, Subset
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import ClientsConfig, ModelSpec
from fedkd.scenario.data import DataConfig, LabelsConfig
from fedkd.training import trainer

CLIENTS, NUM_TRANSFER = 4, 2000
MAX_SAMPLES = {"train": 8000, "test": 2500}
STRENGTHS = np.linspace(0, 1, 21)
UNCORRECTED = AggregationConfig(prior_correction="none")
DEFAULT = AggregationConfig()


@dataclass(frozen=True)
class Case:
    """The ``[data]`` and ``[labels]`` settings of one benchmark case."""

    data: dict[str, Any]
    labels: dict[str, Any] = field(default_factory=dict)

    @property
    def partition_config(self) -> dict[str, Any]:
        """Partition by domain if the dataset has domains, otherwise with Dirichlet label skew."""
        if "domain_column" in self.data:
            return {"by": "domain"}
        return {"by": "dirichlet", "alpha": 0.5}


CASES = {
    # Used to design the strength selection rule.
    "sst5": Case({"source": "sst5"}),
    "amazon_stars": Case({"source": "amazon_stars", "domain_column": "domain"}),
    "emotion": Case(
        {"source": ("meld", "dailydialog", "dailydialog_reccon"), "domain_column": "source"},
        {
            "rename": {"joy": "happiness"},
            "keep": ("anger", "happiness", "neutral", "sadness", "surprise"),
        },
    ),
    "moods": Case({"source": "generated:moods", "domain_column": "domain"}),
    "sick_nli": Case({"source": "sick_nli"}),
    # Monitored while designing the rule.
    "goemotions": Case({"source": "goemotions"}),
    "meld": Case({"source": "meld"}),
    "dailydialog": Case({"source": "dailydialog"}),
    "atis": Case({"source": "atis"}),
    "sst2": Case({"source": "sst2"}),
    "ag_news": Case({"source": "ag_news"}),
    "snips": Case({"source": "snips"}),
    "banking77": Case({"source": "banking77"}),
    "amazon_domains": Case({"source": "amazon_domains", "domain_column": "domain"}),
    # Held out.
    "clinc150": Case({"source": "clinc150"}),
    "clinc150, ten topics": Case({"source": "clinc150", "label_column": "domain"}),
    "20newsgroups": Case({"source": "20newsgroups"}),
    "sentiment140": Case({"source": "sentiment140"}),
    "goemotions, Ekman's emotions": Case({"source": "goemotions", "label_column": "ekman"}),
    "meld, sentiment": Case({"source": "meld", "label_column": "sentiment"}),
    "meld, six speakers": Case(
        {"source": "meld", "label_column": "speaker"},
        {"keep": ("Chandler", "Joey", "Monica", "Phoebe", "Rachel", "Ross")},
    ),
    "amazon_domains, topics": Case({"source": "amazon_domains", "label_column": "domain"}),
}


@dataclass(frozen=True)
class Trial:
    """Data and model configuration shared by the teachers and students of one seed.

    Attributes:
        model: Model configuration.
        labels: Class names.
        texts: Texts of all samples.
        inputs: Precomputed features, or None if featurization depends on the training data.
        transfer: Indices and true labels of the transfer samples.
        test: Indices and true labels of the test samples.
        seed: Random seed.
    """

    model: TrainableModel
    labels: tuple[str, ...]
    texts: Sequence[str]
    inputs: ModelInputs | None
    transfer: tuple[Int64Array, Int64Array]
    test: tuple[Int64Array, Int64Array]
    seed: int

    def fit_predict(
        self, indices: Int64Array, loss: trainer.LossFunction, seed: int
    ) -> tuple[Float64Array, Float64Array]:
        """Train a model on the given samples and return its transfer and test predictions."""
        texts = [self.texts[row] for row in indices]
        classifier = self.model.build(
            len(self.labels), seed=seed, public_inputs=texts, fit_inputs=texts
        )
        trainer.fit(classifier, self._featurized(indices), loss, self.model, seed=seed)
        transfer, test = (
            trainer.predict_proba(classifier, self._featurized(split))
            for split in (self.transfer[0], self.test[0])
        )
        return transfer, test

    def student(self, targets: TeacherPredictions | Int64Array) -> list[float]:
        """Train a student on teacher predictions or true labels and return its test scores."""
        if isinstance(targets, TeacherPredictions):
            method = CrossEntropy()
            soft_targets = method.build_targets(
                targets, build_label_space(LabelsConfig(), self.labels)
            )

            def loss(logits: Tensor, indices: Tensor) -> Tensor:
                return method.loss(logits, soft_targets, indices)
        else:
            loss = trainer.hard_label_loss(targets)
        seed = derive_seed(self.seed, "server", 0, "student")
        return scores(self.fit_predict(self.transfer[0], loss, seed)[1], self.test[1])

    def _featurized(self, indices: Int64Array) -> ModelInputs | list[str]:
        if self.inputs is None:
            return [self.texts[row] for row in indices]
        return Subset(self.inputs, indices)


def measure(name: str, spec: ModelSpec, seed: int, cache: Path | None) -> dict[str, Any]:
    """Return the ensemble and student metrics for one dataset, model and seed."""
    trial, clients = _split_data(CASES[name], parse_model(spec, "student"), seed, cache)
    predictions = [
        trial.fit_predict(
            indices, trainer.hard_label_loss(label), derive_seed(seed, str(client), 0, "teacher")
        )
        for client, (indices, label) in enumerate(clients)
    ]
    sizes = np.array([len(indices) for indices, _ in clients], np.float64)
    with tempfile.TemporaryDirectory() as folder:
        transfer, test = (
            write_predictions(Path(folder) / str(index), probs, sizes)
            for index, probs in enumerate(zip(*predictions, strict=True))
        )
        corrected = apply_aggregation_config(transfer, DEFAULT)
        test_corrected = apply_same_aggregation(test, corrected)
        assert test_corrected is not None
        priors, y_true = mean_predictions(transfer), trial.transfer[1]
        gains = [
            prior_correction_factors(priors, strength, transfer.num_samples)
            for strength in STRENGTHS
        ]
        return {
            "data": name,
            "model": spec.model,
            "seed": seed,
            "strength": tune_prior_strength(transfer, priors),
            "curve": [
                scores(mixture(replace(transfer, prior_factors=gain)), y_true) for gain in gains
            ],
            "ensemble": {
                "uncorrected": scores(mixture(test), trial.test[1]),
                "default": scores(mixture(test_corrected), trial.test[1]),
            },
            "student": {
                "uncorrected": trial.student(apply_aggregation_config(transfer, UNCORRECTED)),
                "default": trial.student(corrected),
                "true labels": trial.student(y_true),
            },
        }


def _split_data(
    case: Case, model: TrainableModel, seed: int, cache: Path | None
) -> tuple[Trial, list[tuple[Int64Array, Int64Array]]]:
    """Split the data and return the trial with each client's sample indices and labels."""
    data = DataConfig(**case.data, transfer={"max_samples": NUM_TRANSFER})
    corpus = load_corpus(data, LabelsConfig(**case.labels), 0)
    # Use the same subset for every seed so that texts are embedded only once.
    train, test = (_subsample(corpus.splits[split], limit) for split, limit in MAX_SAMPLES.items())
    choice = split_transfer_set(replace(corpus, splits={"train": train, "test": test}), data, seed)
    shards = partition(
        choice.private, test, ClientsConfig(count=CLIENTS, partition=case.partition_config), seed
    )
    texts = train.text + test.text
    index_of = {text: row for row, text in enumerate(texts)}
    inputs = None
    if model.model == "encoder":
        head = model.build(1, seed=0, public_inputs=(), fit_inputs=(), cache_dir=cache)
        inputs = head.featurize(texts)
    transfer, tested, *clients = (
        (np.array([index_of[text] for text in dataset.text]), dataset.label)
        for dataset in (choice.transfer, test, *(choice.private.select(s.train) for s in shards))
    )
    return Trial(model, corpus.class_names, texts, inputs, transfer, tested, seed), clients


def _subsample(dataset: Samples, limit: int) -> Samples:
    return dataset.select(np.sort(np.random.default_rng(0).permutation(len(dataset))[:limit]))


def student_table(results: list[dict[str, Any]]) -> list[str]:
    """Tabulate student scores, ensemble scores and paired differences per dataset."""
    lines = [
        "| data | uncorrected | default | Δ accuracy | Δ macro-F1 | true labels | ensemble |",
        "|---|---|---|---|---|---|---|",
    ]
    for name, runs in _by_data(results).items():
        students = [run["student"] for run in runs]
        ensembles = [run["ensemble"] for run in runs]
        cells = [
            name,
            _means(students, "uncorrected"),
            _means(students, "default"),
            *(_difference(students, metric) for metric in (0, 1)),
            _means(students, "true labels"),
            f"{_means(ensembles, 'uncorrected')} → {_means(ensembles, 'default')}",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def strength_table(results: list[dict[str, Any]]) -> list[str]:
    """Tabulate the selected correction strength and its regret per dataset.

    Regret is the gap to the strength with the best mean score on the true transfer labels. The last
    column is the macro-F1 regret among strengths whose accuracy is within 0.01 of the best.
    """
    lines = [
        "| data | strength | accuracy | regret (best strength) | macro-F1 "
        "| regret (best strength) | constrained regret |",
        "|---|---|---|---|---|---|---|",
    ]
    for name, runs in _by_data(results).items():
        curves = np.array([run["curve"] for run in runs])  # (seeds, strengths, metrics)
        mean = curves.mean(axis=0)
        achieved = np.mean(
            [
                [np.interp(run["strength"], STRENGTHS, curve) for curve in run_curves.T]
                for run, run_curves in zip(runs, curves, strict=True)
            ],
            axis=0,
        )
        cells = [name, f"{np.mean([run['strength'] for run in runs]):.2f}"]
        for metric in (0, 1):
            best = int(mean[:, metric].argmax())
            regret = mean[best, metric] - achieved[metric]
            cells += [f"{achieved[metric]:.3f}", f"{regret:.3f} ({STRENGTHS[best]:.2f})"]
        eligible = mean[:, 0] >= mean[:, 0].max() - 0.01
        cells.append(f"{mean[eligible, 1].max() - achieved[1]:.3f}")
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def _by_data(results: list[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    grouped = {name: [run for run in results if run["data"] == name] for name in CASES}
    return {name: runs for name, runs in grouped.items() if runs}


def _means(scores: list[dict[str, Any]], key: str) -> str:
    return " / ".join(f"{value:.3f}" for value in np.mean([s[key] for s in scores], axis=0))


def _difference(students: list[dict[str, Any]], metric: int) -> str:
    values = [[s[key][metric] for s in students] for key in ("default", "uncorrected")]
    return format_difference(*values)


def main() -> None:
    parser = command_line(__doc__, "tables")
    parser.add_argument("--encoder", help="sentence encoder for all models (default: bag of words)")
    parser.add_argument("--cache", type=Path, help="embedding cache directory")
    parser.add_argument("--data", nargs="*", default=list(CASES))
    arguments = parser.parse_args()
    results = read_results(arguments.file)
    if arguments.command == "tables":
        for model in dict.fromkeys(run["model"] for run in results):
            runs = [run for run in results if run["model"] == model]
            print(f"\n{model}\n", *student_table(runs), "", *strength_table(runs), sep="\n")
        return
    spec = ModelSpec(model="bow")
    if arguments.encoder:
        spec = ModelSpec(model="encoder", name=arguments.encoder)
    done = {(run["data"], run["model"], run["seed"]) for run in results}
    for seed in range(arguments.seeds):
        for name in arguments.data:
            if (name, spec.model, seed) in done:
                continue
            with single_thread():
                results.append(measure(name, spec, seed, arguments.cache))
            print(json.dumps(results[-1]), flush=True)
            write_results(arguments.file, results)


if __name__ == "__main__":
    main()

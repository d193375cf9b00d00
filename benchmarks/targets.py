"""Students of corrected against uncorrected targets, and how well the strength is chosen.

    FEDKD_DATA=… python -m benchmarks.targets measure benchmarks/results/targets.json
    FEDKD_DATA=… python -m benchmarks.targets measure benchmarks/results/targets.json \\
        --encoder FOLDER --cache FOLDER
    python -m benchmarks.targets tables benchmarks/results/targets.json

Four clients train teachers of the same kind as the student. Their answers on 2,000 transfer rows
make both students' targets, a mixture by size; nothing else differs between the two. A third one
learns from the transfer set's true labels. All are measured on the same test rows. A case that the
file holds already is not measured again.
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
    difference_text,
    read_results,
    scores,
    write_intake,
    write_results,
)
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import (
    apply_aggregation_config,
    apply_same_aggregation,
    mean_predictions,
    prior_correction_factors,
    tune_prior_strength,
)
from fedkd.data.corpus import load_corpus
from fedkd.data.partition import partition
from fedkd.data.samples import TextDataset
from fedkd.data.transfer import split_transfer_set
from fedkd.methods.baselines import CrossEntropy
from fedkd.models import TrainableModel, parse_model
from fedkd.models.determinism import single_thread
from fedkd.models.inputs import Inputs, Subset
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import ClientsConfig, DataConfig, LabelsConfig, ModelSpec
from fedkd.training import trainer
from fedkd.transport.ground_cost import build_label_space

CLIENTS, TRANSFER_ROWS = 4, 2000
ROWS = {"train": 8000, "test": 2500}  # at most
STRENGTHS = np.linspace(0, 1, 21)
UNCORRECTED = AggregationConfig(prior_correction="none")
DEFAULT = AggregationConfig()


@dataclass(frozen=True)
class Case:
    """A data set, its labels and how it is dealt to the clients, as a scenario's tables."""

    data: dict[str, Any]
    labels: dict[str, Any] = field(default_factory=dict)

    @property
    def dealt(self) -> dict[str, Any]:
        """A client for each domain, or for a few, where there are any; else skewed label shares."""
        return {"by": "domain"} if "domain" in self.data else {"by": "dirichlet", "alpha": 0.5}


CASES = {
    # The rule for the strength was chosen on these five,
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
    # with an eye on these,
    "goemotions": Case({"source": "goemotions"}),
    "meld": Case({"source": "meld"}),
    "dailydialog": Case({"source": "dailydialog"}),
    "atis": Case({"source": "atis"}),
    "sst2": Case({"source": "sst2"}),
    "ag_news": Case({"source": "ag_news"}),
    "snips": Case({"source": "snips"}),
    "banking77": Case({"source": "banking77"}),
    "amazon_domains": Case({"source": "amazon_domains", "domain_column": "domain"}),
    # and never on these.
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
    """Where teachers and students of one seed are trained and asked.

    Attributes:
        model: kind and settings of them all.
        labels: names of the labels.
        texts: of all rows.
        inputs: these texts featurized, where that does not depend on what a model is trained on.
        transfer: numbers and true labels of the transfer rows.
        test: numbers and true labels of the test rows.
        seed: of the run.
    """

    model: TrainableModel
    labels: tuple[str, ...]
    texts: Sequence[str]
    inputs: Inputs | None
    transfer: tuple[Int64Array, Int64Array]
    test: tuple[Int64Array, Int64Array]
    seed: int

    def answers(
        self, rows: Int64Array, loss: trainer.LossFunction, seed: int
    ) -> tuple[Float64Array, Float64Array]:
        """Train a model on some rows; return its answers on the transfer and the test rows."""
        texts = [self.texts[row] for row in rows]
        built = self.model.build(len(self.labels), seed=seed, public_texts=texts, fit_texts=texts)
        trainer.fit(built, self._featurized(rows), loss, self.model, seed=seed)
        transfer, test = (
            trainer.predict_proba(built, self._featurized(asked))
            for asked in (self.transfer[0], self.test[0])
        )
        return transfer, test

    def student(self, targets: TeacherPredictions | Int64Array) -> list[float]:
        """Return the test scores of a student of the teachers' answers or of true labels."""
        if isinstance(targets, TeacherPredictions):
            method = CrossEntropy()
            made = method.build_targets(targets, build_label_space(LabelsConfig(), self.labels))

            def loss(logits: Tensor, rows: Tensor) -> Tensor:
                return method.loss(logits, made, rows)
        else:
            loss = trainer.hard_label_loss(targets)
        seed = derive_seed(self.seed, "server", 0, "student")
        return scores(self.answers(self.transfer[0], loss, seed)[1], self.test[1])

    def _featurized(self, rows: Int64Array) -> Inputs | list[str]:
        if self.inputs is None:
            return [self.texts[row] for row in rows]
        return Subset(self.inputs, rows)


def measure(name: str, spec: ModelSpec, seed: int, cache: Path | None) -> dict[str, Any]:
    """Return the figures of one data set, kind of model and seed."""
    trial, clients = _deal(CASES[name], parse_model(spec, "student"), seed, cache)
    answers = [
        trial.answers(
            rows, trainer.hard_label_loss(label), derive_seed(seed, str(number), 0, "teacher")
        )
        for number, (rows, label) in enumerate(clients)
    ]
    sizes = np.array([len(rows) for rows, _ in clients], np.float64)
    with tempfile.TemporaryDirectory() as folder:
        transfer, test = (
            write_intake(Path(folder) / str(index), probs, sizes)
            for index, probs in enumerate(zip(*answers, strict=True))
        )
        corrected = apply_aggregation_config(transfer, DEFAULT)
        test_corrected = apply_same_aggregation(test, corrected)
        assert test_corrected is not None
        priors, truth = mean_predictions(transfer), trial.transfer[1]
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
                scores(mixture(replace(transfer, prior_factors=gain)), truth) for gain in gains
            ],
            "ensemble": {
                "uncorrected": scores(mixture(test), trial.test[1]),
                "default": scores(mixture(test_corrected), trial.test[1]),
            },
            "student": {
                "uncorrected": trial.student(apply_aggregation_config(transfer, UNCORRECTED)),
                "default": trial.student(corrected),
                "true labels": trial.student(truth),
            },
        }


def _deal(
    case: Case, model: TrainableModel, seed: int, cache: Path | None
) -> tuple[Trial, list[tuple[Int64Array, Int64Array]]]:
    """Return the trial, and the numbers and labels of each client's rows."""
    data = DataConfig(**case.data, transfer={"max_samples": TRANSFER_ROWS})
    corpus = load_corpus(data, LabelsConfig(**case.labels), 0)
    # The same rows for every seed, so that texts are embedded once.
    train, test = (_some_rows(corpus.splits[split], most) for split, most in ROWS.items())
    choice = split_transfer_set(replace(corpus, splits={"train": train, "test": test}), data, seed)
    shares = partition(
        choice.private, test, ClientsConfig(count=CLIENTS, partition=case.dealt), seed
    )
    texts = train.text + test.text
    place = {text: row for row, text in enumerate(texts)}
    inputs = None
    if model.model == "encoder":
        head = model.build(1, seed=0, public_texts=(), fit_texts=(), cache_dir=cache)
        inputs = head.featurize(texts)
    transfer, tested, *clients = (
        (np.array([place[text] for text in rows.text]), rows.label)
        for rows in (choice.transfer, test, *(choice.private.select(s.train) for s in shares))
    )
    return Trial(model, corpus.class_names, texts, inputs, transfer, tested, seed), clients


def _some_rows(rows: TextDataset, most: int) -> TextDataset:
    return rows.select(np.sort(np.random.default_rng(0).permutation(len(rows))[:most]))


def student_table(results: list[dict[str, Any]]) -> list[str]:
    """Return a row a data set: students, ensembles and paired differences over seeds."""
    lines = [
        "| data | before | default | Δ accuracy | Δ macro-F1 | true labels | ensemble |",
        "|---|---|---|---|---|---|---|",
    ]
    for name, runs in _by_data(results).items():
        students = [run["student"] for run in runs]
        ensembles = [run["ensemble"] for run in runs]
        cells = [
            name,
            _means(students, "uncorrected"),
            _means(students, "default"),
            *(_difference(students, measure) for measure in (0, 1)),
            _means(students, "true labels"),
            f"{_means(ensembles, 'uncorrected')} → {_means(ensembles, 'default')}",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def strength_table(results: list[dict[str, Any]]) -> list[str]:
    """Return a row a data set: the strength chosen, and how far it stays below the best ones.

    The best strengths are those of the mean over seeds, by the transfer set's true labels. The last
    column allows only strengths whose accuracy is within 0.01 of the best.
    """
    lines = [
        "| data | e | accuracy | below best (e) | macro-F1 | below best (e) | accuracy kept |",
        "|---|---|---|---|---|---|---|",
    ]
    for name, runs in _by_data(results).items():
        curves = np.array([run["curve"] for run in runs])  # (seeds, strengths, measures)
        mean = curves.mean(axis=0)
        reached = np.mean(
            [
                [np.interp(run["strength"], STRENGTHS, curve) for curve in run_curves.T]
                for run, run_curves in zip(runs, curves, strict=True)
            ],
            axis=0,
        )
        cells = [name, f"{np.mean([run['strength'] for run in runs]):.2f}"]
        for measure in (0, 1):
            best = int(mean[:, measure].argmax())
            below = mean[best, measure] - reached[measure]
            cells += [f"{reached[measure]:.3f}", f"{below:.3f} ({STRENGTHS[best]:.2f})"]
        kept = mean[:, 0] >= mean[:, 0].max() - 0.01
        cells.append(f"{mean[kept, 1].max() - reached[1]:.3f}")
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def _by_data(results: list[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    found = {name: [run for run in results if run["data"] == name] for name in CASES}
    return {name: runs for name, runs in found.items() if runs}


def _means(scores: list[dict[str, Any]], key: str) -> str:
    return " / ".join(f"{value:.3f}" for value in np.mean([s[key] for s in scores], axis=0))


def _difference(students: list[dict[str, Any]], measure: int) -> str:
    values = [[s[key][measure] for s in students] for key in ("default", "uncorrected")]
    return difference_text(*values)


def main() -> None:
    parser = command_line(__doc__, "tables")
    parser.add_argument("--encoder", help="sentence encoder of teachers and students, else bow")
    parser.add_argument("--cache", type=Path, help="folder of its embeddings")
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

"""Measure the student-ensemble accuracy gap on eight datasets and three transfer set sizes.

    FEDKD_DATA=… python -m benchmarks.gap --json benchmarks/results/gap.json [--only moods sst2]
    python -m benchmarks.gap --table benchmarks/results/gap.json

Each seed partitions the private data, trains bag-of-words teachers and samples the transfer set
from a fixed public pool, which is embedded once. A bag-of-words student and a head on frozen
all-MiniLM-L6-v2 are distilled with the default ``[aggregation]``. At 2,000 samples, students are
also trained without prior correction and on true labels. Completed seeds are skipped.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
import torch

from benchmarks.evidence import write_predictions
from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd._utils.files import read_json, write_json
from fedkd.data.corpus import load_corpus
from fedkd.data.label_space import build_label_space
from fedkd.data.partition import partition
from fedkd.data.samples import Samples, hash_order
from fedkd.data.transfer import split_transfer_set
from fedkd.methods.aggregation import apply_aggregation_config, apply_same_aggregation
from fedkd.methods.base import Method, Targets
from fedkd.methods.baselines import CrossEntropy
from fedkd.metrics.intervals import confidence_interval
from fedkd.metrics.scores import accuracy, macro_f1
from fedkd.models import TrainableModel
from fedkd.models.bow.config import BagOfWords
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.inputs import ModelInputs, VectorInputs
from fedkd.report.formatting import format_interval
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import ClientsConfig
from fedkd.scenario.data import DataConfig, LabelsConfig
from fedkd.training import trainer
from fedkd.training.trainer import LossFunction

SIZES = (500, 2000, 8000)
ABLATION_SIZE = 2000  # transfer set size at which the non-default targets are also evaluated
MAX_TEST_SAMPLES = 2500
TARGETS = {
    "uncorrected": AggregationConfig(prior_correction="none"),
    "default": AggregationConfig(),
}
KINDS = ("bow", "minilm")
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
EMOTIONS = ("anger", "happiness", "neutral", "sadness", "surprise")


@dataclass(frozen=True)
class Case:
    """Dataset, public pool size and client partition of one benchmark case."""

    data: dict[str, Any]
    public: int
    clients: dict[str, Any]
    labels: dict[str, Any] = field(default_factory=dict)


def clients_config(by: str, count: int = 4, **settings: float) -> dict[str, Any]:
    return {"count": count, "partition": {"by": by, **settings}}


CASES = {
    "moods": Case(
        {"source": "generated:moods", "domain_column": "domain"}, 2000, clients_config("domain")
    ),
    "amazon_stars": Case(
        {"source": "amazon_stars", "domain_column": "domain"}, 2000, clients_config("domain")
    ),
    "sst5": Case({"source": "sst5"}, 2000, clients_config("dirichlet", alpha=0.5)),
    "knot-emotion": Case(
        {"source": ["meld", "dailydialog", "dailydialog_reccon"], "domain_column": "source"},
        8000,
        clients_config("domain", 3),
        {"rename": {"joy": "happiness"}, "keep": EMOTIONS},
    ),
    "sick_nli": Case({"source": "sick_nli"}, 2000, clients_config("dirichlet", alpha=1.0)),
    "goemotions": Case(
        {"source": "goemotions", "max_samples": 24000}, 8000, clients_config("dirichlet", alpha=1)
    ),
    "banking77": Case({"source": "banking77"}, 2000, clients_config("iid")),
    "sst2": Case({"source": "sst2", "max_samples": 24000}, 8000, clients_config("iid")),
}


@dataclass(frozen=True)
class DataSplits:
    """Class names, public transfer pool, test set and private training data of one dataset."""

    labels: tuple[str, ...]
    transfer: Samples
    test: Samples
    private: Samples


@dataclass(frozen=True)
class Student:
    """Student configuration with optional precomputed transfer and test embeddings."""

    model: TrainableModel
    transfer: VectorInputs | None = None
    test: VectorInputs | None = None


def load_splits(case: Case) -> DataSplits:
    """Load and split a dataset. The split does not depend on the run's seed."""
    data = DataConfig(**case.data, transfer={"from": "train", "max_samples": case.public})
    corpus = load_corpus(data, LabelsConfig(**case.labels), 0)
    choice = split_transfer_set(corpus, data, 0)
    test = corpus.splits["test"]
    test = test.select(np.sort(hash_order(test, 0, "benchmark")[:MAX_TEST_SAMPLES]))
    return DataSplits(corpus.class_names, choice.transfer, test, choice.private)


def students(splits: DataSplits, cache: Path) -> dict[str, Student]:
    """Return the bag-of-words student and the frozen-encoder student with its embeddings."""
    model = EncoderModel(name=MINILM, hidden_size=256)
    encoder = load_sentence_encoder(model.name, model.max_length)
    transfer, test = (
        VectorInputs(encoder.encode(part.text, cache)) for part in (splits.transfer, splits.test)
    )
    return dict(zip(KINDS, (Student(BagOfWords()), Student(model, transfer, test)), strict=True))


def train_teachers(
    splits: DataSplits, case: Case, seed: int
) -> tuple[list[Float64Array], list[Float64Array], Float64Array]:
    """Train the teachers and return their transfer predictions, test predictions and data sizes."""
    transfer, test, sizes = [], [], []
    for client in partition(splits.private, splits.test, ClientsConfig(**case.clients), seed):
        local_data = splits.private.select(client.train)
        model = BagOfWords()
        teacher = model.build(
            len(splits.labels),
            seed=seed,
            public_inputs=splits.transfer.text,
            fit_inputs=local_data.text,
        )
        trainer.fit(
            teacher, local_data.text, trainer.hard_label_loss(local_data.label), model, seed=seed
        )
        transfer.append(trainer.predict_proba(teacher, splits.transfer.text))
        test.append(trainer.predict_proba(teacher, splits.test.text))
        sizes.append(len(local_data))
    return transfer, test, np.array(sizes, np.float64)


def scores(probs: FloatArray, y_true: Int64Array) -> dict[str, float]:
    predicted = probs.argmax(axis=1)
    return {"accuracy": accuracy(y_true, predicted), "macro_f1": macro_f1(y_true, predicted)}


def distillation_loss(
    method: Method, targets: Targets, logits: torch.Tensor, indices: torch.Tensor
) -> torch.Tensor:
    return method.loss(logits, targets, indices)


def train_student(
    student: Student, splits: DataSplits, indices: Int64Array, loss: LossFunction, seed: int
) -> dict[str, float]:
    """Train a student on the selected transfer samples and return its test scores."""
    texts = splits.transfer.select(indices).text
    classifier = student.model.build(
        len(splits.labels), seed=seed, public_inputs=texts, fit_inputs=texts
    )
    inputs: ModelInputs = (
        classifier.featurize(texts)
        if student.transfer is None
        else VectorInputs(student.transfer.values[indices])
    )
    trainer.fit(classifier, inputs, loss, student.model, seed=seed)
    probs = trainer.predict_proba(classifier, student.test or splits.test.text)
    return scores(probs, splits.test.label)


def run_seed(
    case: Case, splits: DataSplits, kinds: Mapping[str, Student], seed: int
) -> Iterator[dict[str, Any]]:
    """Yield one record per combination of transfer set size, target type and student."""
    transfer, test, sizes = train_teachers(splits, case, seed)
    space, method = build_label_space(LabelsConfig(), splits.labels), CrossEntropy()
    order = np.random.default_rng(seed).permutation(len(splits.transfer))
    for size in (size for size in SIZES if size <= len(order)):
        indices = order[:size]
        losses: dict[str, tuple[LossFunction, dict[str, float] | None]] = {}
        with tempfile.TemporaryDirectory() as name:
            predictions = [probs[indices] for probs in transfer]
            transfer_store = write_predictions(Path(name) / "transfer", predictions, sizes)
            test_store = write_predictions(Path(name) / "test", test, sizes)
            for kind, config in TARGETS.items():
                store = apply_aggregation_config(transfer_store, config)
                aggregated_test = apply_same_aggregation(test_store, store)
                assert aggregated_test is not None
                ensemble = method.ensemble(aggregated_test, space)
                assert ensemble is not None
                loss: LossFunction = partial(
                    distillation_loss, method, method.build_targets(store, space)
                )
                losses[kind] = loss, scores(ensemble, splits.test.label)
        losses["true labels"] = trainer.hard_label_loss(splits.transfer.label[indices]), None
        for kind, (loss, ensemble_scores) in losses.items():
            if kind != "default" and size != ABLATION_SIZE:
                continue
            for key, student in kinds.items():
                student_scores = train_student(student, splits, indices, loss, seed)
                yield {
                    **{"num_transfer": size, "targets": kind, "student": key},
                    **{"ensemble": ensemble_scores, "scores": student_scores},
                }


def run(file: Path, only: list[str], seeds: int, cache: Path) -> None:
    """Run the missing cases, saving after each seed so that the benchmark can resume."""
    results = read_json(file) if file.is_file() else {}
    torch.set_num_threads(1)
    for seed in range(seeds):
        for name in only:
            if str(seed) in results.setdefault(name, {}):
                continue
            begin = time.perf_counter()
            case = CASES[name]
            splits = load_splits(case)
            records = list(run_seed(case, splits, students(splits, cache), seed))
            results[name][str(seed)] = records
            write_json(file, results)
            print(f"{name}, seed {seed}: {time.perf_counter() - begin:.0f} s", flush=True)


def tables(results: dict[str, Any]) -> Iterator[str]:
    """Yield Markdown tables of student-ensemble gaps, followed by the absolute scores."""
    settings = [(student, size) for student in KINDS for size in SIZES]
    for metric, title in {"accuracy": "accuracy gap", "macro_f1": "macro-F1 gap"}.items():
        yield f"| {title} | {' | '.join(f'{kind}, {size:,}' for kind, size in settings)} |"
        yield "|---|" + "---|" * len(settings)
        for name, seeds in results.items():
            gaps = (mean_gap(seeds, metric, *setting) for setting in settings)
            yield f"| {name} | {' | '.join(gaps)} |"
        yield ""
    columns = {f"ensemble, {kind}": ("ensemble", "bow", kind) for kind in TARGETS}
    for student in KINDS:
        columns |= {f"{student}, {k}": ("scores", student, k) for k in (*TARGETS, "true labels")}
    yield f"| accuracy / macro-F1 | {' | '.join(columns)} |"
    yield "|---|" + "---|" * len(columns)
    for name, seeds in results.items():
        yield f"| {name} | {' | '.join(mean_scores(seeds, *c) for c in columns.values())} |"


def records_of(
    seeds: dict[str, list[dict[str, Any]]], student: str, size: int, targets: str
) -> list[dict[str, Any]]:
    """Select the per-seed records for one student, transfer set size and target type."""
    wanted = {"student": student, "num_transfer": size, "targets": targets}
    return [r for records in seeds.values() for r in records if wanted.items() <= r.items()]


def mean_gap(seeds: dict[str, Any], metric: str, student: str, size: int) -> str:
    records = records_of(seeds, student, size, "default")
    gaps = [r["ensemble"][metric] - r["scores"][metric] for r in records]
    return format_interval(confidence_interval(gaps)) if gaps else "–"


def mean_scores(seeds: dict[str, Any], side: str, student: str, targets: str) -> str:
    records = records_of(seeds, student, ABLATION_SIZE, targets)
    means = (np.mean([r[side][metric] for r in records]) for metric in ("accuracy", "macro_f1"))
    return " / ".join(f"{mean:.3f}" for mean in means)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", type=Path, help="results file to create or resume")
    parser.add_argument("--only", nargs="+", default=list(CASES), choices=list(CASES))
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--cache", type=Path, default=Path.home() / ".cache/fedkd")
    parser.add_argument(
        "--table", type=Path, metavar="JSON", help="print saved results as Markdown"
    )
    arguments = parser.parse_args()
    if arguments.table:
        print("\n".join(tables(json.loads(arguments.table.read_text(encoding="utf-8")))))
    else:
        run(arguments.json, arguments.only, arguments.seeds, arguments.cache)


if __name__ == "__main__":
    main()

"""What students lose against the teachers that taught them: eight data sets, three transfer sizes.

    FEDKD_DATA=… python -m benchmarks.gap --json benchmarks/results/gap.json [--only moods sst2]
    python -m benchmarks.gap --table benchmarks/results/gap.json

Teachers are bags of words. Each seed deals the private rows where chance deals them, trains the
teachers and draws the transfer rows out of a public part, which stays the same and so is embedded
once. The teachers' answers become targets by the defaults of ``[aggregation]``, for a bag of words and
for a head on frozen all-MiniLM-L6-v2. With 2,000 rows there are also students of the answers as
they came, and of true labels. Whatever the json holds already is not run again.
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

from benchmarks.evidence import write_intake
from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd._utils.files import read_json, write_json
from fedkd.aggregation.priors import apply_aggregation_config, apply_same_aggregation
from fedkd.data.corpus import load_corpus
from fedkd.data.partition import partition
from fedkd.data.samples import TextDataset, hash_order
from fedkd.data.transfer import split_transfer_set
from fedkd.methods.base import Method, Targets
from fedkd.methods.baselines import CrossEntropy
from fedkd.metrics.intervals import confidence_interval
from fedkd.metrics.scores import accuracy, macro_f1
from fedkd.models import TrainableModel
from fedkd.models.bow.config import BagOfWords
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.inputs import Inputs, VectorInputs
from fedkd.report.formatting import format_interval
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import ClientsConfig, DataConfig, LabelsConfig
from fedkd.training import trainer
from fedkd.training.trainer import LossFunction
from fedkd.transport.ground_cost import build_label_space

SIZES = (500, 2000, 8000)
COMPARED = 2000  # rows with which other targets are tried
MAX_TEST_ROWS = 2500
TARGETS = {
    "as they came": AggregationConfig(prior_correction="none"),
    "default": AggregationConfig(),
}
KINDS = ("bow", "minilm")
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
EMOTIONS = ("anger", "happiness", "neutral", "sadness", "surprise")


@dataclass(frozen=True)
class Case:
    """Where the rows come from, how many are public, and how the others are dealt."""

    data: dict[str, Any]
    public: int
    clients: dict[str, Any]
    labels: dict[str, Any] = field(default_factory=dict)


def dealt(by: str, count: int = 4, **settings: float) -> dict[str, Any]:
    return {"count": count, "partition": {"by": by, **settings}}


CASES = {
    "moods": Case({"source": "generated:moods", "domain_column": "domain"}, 2000, dealt("domain")),
    "amazon_stars": Case(
        {"source": "amazon_stars", "domain_column": "domain"}, 2000, dealt("domain")
    ),
    "sst5": Case({"source": "sst5"}, 2000, dealt("dirichlet", alpha=0.5)),
    "knot-emotion": Case(
        {"source": ["meld", "dailydialog", "dailydialog_reccon"], "domain_column": "source"},
        8000,
        dealt("domain", 3),
        {"rename": {"joy": "happiness"}, "keep": EMOTIONS},
    ),
    "sick_nli": Case({"source": "sick_nli"}, 2000, dealt("dirichlet", alpha=1.0)),
    "goemotions": Case(
        {"source": "goemotions", "max_samples": 24000}, 8000, dealt("dirichlet", alpha=1)
    ),
    "banking77": Case({"source": "banking77"}, 2000, dealt("iid")),
    "sst2": Case({"source": "sst2", "max_samples": 24000}, 8000, dealt("iid")),
}


@dataclass(frozen=True)
class PublicRows:
    """The transfer rows that seeds draw from, the test rows, and the rows that clients share."""

    labels: tuple[str, ...]
    transfer: TextDataset
    test: TextDataset
    private: TextDataset


@dataclass(frozen=True)
class Student:
    """A kind of student, and both public sets as it reads them; texts where that depends on fit."""

    model: TrainableModel
    transfer: VectorInputs | None = None
    test: VectorInputs | None = None


def public_rows(case: Case) -> PublicRows:
    """Return the rows of a data set, the same for every seed."""
    data = DataConfig(**case.data, transfer={"from": "train", "max_samples": case.public})
    corpus = load_corpus(data, LabelsConfig(**case.labels), 0)
    choice = split_transfer_set(corpus, data, 0)
    test = corpus.splits["test"]
    test = test.select(np.sort(hash_order(test, 0, "benchmark")[:MAX_TEST_ROWS]))
    return PublicRows(corpus.class_names, choice.transfer, test, choice.private)


def students(rows: PublicRows, cache: Path) -> dict[str, Student]:
    """Return the kinds of student; a frozen encoder has embedded the public rows."""
    model = EncoderModel(name=MINILM, hidden_size=256)
    encoder = load_sentence_encoder(model.name, model.max_length)
    transfer, test = (
        VectorInputs(encoder.encode(part.text, cache)) for part in (rows.transfer, rows.test)
    )
    return dict(zip(KINDS, (Student(BagOfWords()), Student(model, transfer, test)), strict=True))


def train_teachers(
    rows: PublicRows, case: Case, seed: int
) -> tuple[list[Float64Array], list[Float64Array], Float64Array]:
    """Return what each client's teacher says of the transfer and of the test rows, and its rows."""
    transfer, test, sizes = [], [], []
    for share in partition(rows.private, rows.test, ClientsConfig(**case.clients), seed):
        own = rows.private.select(share.train)
        model = BagOfWords()
        teacher = model.build(
            len(rows.labels), seed=seed, public_texts=rows.transfer.text, fit_texts=own.text
        )
        trainer.fit(teacher, own.text, trainer.hard_label_loss(own.label), model, seed=seed)
        transfer.append(trainer.predict_proba(teacher, rows.transfer.text))
        test.append(trainer.predict_proba(teacher, rows.test.text))
        sizes.append(len(own))
    return transfer, test, np.array(sizes, np.float64)


def scores(probs: FloatArray, truth: Int64Array) -> dict[str, float]:
    predicted = probs.argmax(axis=1)
    return {"accuracy": accuracy(truth, predicted), "macro_f1": macro_f1(truth, predicted)}


def loss_against(
    method: Method, targets: Targets, logits: torch.Tensor, rows: torch.Tensor
) -> torch.Tensor:
    return method.loss(logits, targets, rows)


def train_student(
    student: Student, rows: PublicRows, chosen: Int64Array, loss: LossFunction, seed: int
) -> dict[str, float]:
    """Return the scores of a student of the chosen transfer rows."""
    texts = rows.transfer.select(chosen).text
    classifier = student.model.build(
        len(rows.labels), seed=seed, public_texts=texts, fit_texts=texts
    )
    inputs: Inputs = (
        classifier.featurize(texts)
        if student.transfer is None
        else VectorInputs(student.transfer.values[chosen])
    )
    trainer.fit(classifier, inputs, loss, student.model, seed=seed)
    probs = trainer.predict_proba(classifier, student.test or rows.test.text)
    return scores(probs, rows.test.label)


def run_seed(
    case: Case, rows: PublicRows, kinds: Mapping[str, Student], seed: int
) -> Iterator[dict[str, Any]]:
    """Yield a record for each number of transfer rows, kind of targets and kind of student."""
    transfer, test, sizes = train_teachers(rows, case, seed)
    space, method = build_label_space(LabelsConfig(), rows.labels), CrossEntropy()
    order = np.random.default_rng(seed).permutation(len(rows.transfer))
    for size in (size for size in SIZES if size <= len(order)):
        chosen = order[:size]
        losses: dict[str, tuple[LossFunction, dict[str, float] | None]] = {}
        with tempfile.TemporaryDirectory() as name:
            answers = [probs[chosen] for probs in transfer]
            asked = write_intake(Path(name) / "transfer", answers, sizes)
            measured = write_intake(Path(name) / "test", test, sizes)
            for kind, combination in TARGETS.items():
                intake = apply_aggregation_config(asked, combination)
                alike = apply_same_aggregation(measured, intake)
                assert alike is not None
                ensemble = method.ensemble(alike, space)
                assert ensemble is not None
                loss: LossFunction = partial(
                    loss_against, method, method.build_targets(intake, space)
                )
                losses[kind] = loss, scores(ensemble, rows.test.label)
        losses["true labels"] = trainer.hard_label_loss(rows.transfer.label[chosen]), None
        for kind, (loss, taught) in losses.items():
            if kind != "default" and size != COMPARED:
                continue
            for key, student in kinds.items():
                reached = train_student(student, rows, chosen, loss, seed)
                yield {
                    **{"rows": size, "targets": kind, "student": key},
                    **{"ensemble": taught, "reached": reached},
                }


def run(file: Path, only: list[str], seeds: int, cache: Path) -> None:
    """Run what the file lacks, seed by seed, so that a stopped run loses one seed at most."""
    results = read_json(file) if file.is_file() else {}
    torch.set_num_threads(1)
    for seed in range(seeds):
        for name in only:
            if str(seed) in results.setdefault(name, {}):
                continue
            begin = time.perf_counter()
            case = CASES[name]
            rows = public_rows(case)
            records = list(run_seed(case, rows, students(rows, cache), seed))
            results[name][str(seed)] = records
            write_json(file, results)
            print(f"{name}, seed {seed}: {time.perf_counter() - begin:.0f} s", flush=True)


def tables(results: dict[str, Any]) -> Iterator[str]:
    """Yield Markdown: what students lose by data set and transfer rows, then what all reach."""
    places = [(student, rows) for student in KINDS for rows in SIZES]
    for measure, title in {"accuracy": "accuracy lost", "macro_f1": "macro-F1 gap"}.items():
        yield f"| {title} | {' | '.join(f'{kind}, {rows:,}' for kind, rows in places)} |"
        yield "|---|" + "---|" * len(places)
        for name, seeds in results.items():
            gaps = (mean_gap(seeds, measure, *place) for place in places)
            yield f"| {name} | {' | '.join(gaps)} |"
        yield ""
    columns = {f"ensemble, {kind}": ("ensemble", "bow", kind) for kind in TARGETS}
    for student in KINDS:
        columns |= {f"{student}, {k}": ("reached", student, k) for k in (*TARGETS, "true labels")}
    yield f"| accuracy / macro-F1 | {' | '.join(columns)} |"
    yield "|---|" + "---|" * len(columns)
    for name, seeds in results.items():
        yield f"| {name} | {' | '.join(mean_scores(seeds, *c) for c in columns.values())} |"


def records_of(
    seeds: dict[str, list[dict[str, Any]]], student: str, rows: int, targets: str
) -> list[dict[str, Any]]:
    """Return a student's record of each seed."""
    wanted = {"student": student, "rows": rows, "targets": targets}
    return [r for records in seeds.values() for r in records if wanted.items() <= r.items()]


def mean_gap(seeds: dict[str, Any], measure: str, student: str, rows: int) -> str:
    records = records_of(seeds, student, rows, "default")
    gaps = [r["ensemble"][measure] - r["reached"][measure] for r in records]
    return format_interval(confidence_interval(gaps)) if gaps else "–"


def mean_scores(seeds: dict[str, Any], side: str, student: str, targets: str) -> str:
    records = records_of(seeds, student, COMPARED, targets)
    means = (np.mean([r[side][measure] for r in records]) for measure in ("accuracy", "macro_f1"))
    return " / ".join(f"{mean:.3f}" for mean in means)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", type=Path, help="where results are and go")
    parser.add_argument("--only", nargs="+", default=list(CASES), choices=list(CASES))
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--cache", type=Path, default=Path.home() / ".cache/fedkd")
    parser.add_argument("--table", type=Path, metavar="JSON", help="print the tables of these")
    arguments = parser.parse_args()
    if arguments.table:
        print("\n".join(tables(json.loads(arguments.table.read_text(encoding="utf-8")))))
    else:
        run(arguments.json, arguments.only, arguments.seeds, arguments.cache)


if __name__ == "__main__":
    main()

"""Run the pretrained-model scenarios reported in ``docs/evidence/pretrained.md``.

    FEDKD_DATA=… python -m benchmarks.pretrained runs/pretrained [--only knot-stars lelp-sst2 …]
    python -m benchmarks.run_tables docs/evidence/pretrained.md --runs runs/pretrained

Models are downloaded from the Hugging Face Hub. Interrupted runs resume.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline

from fedkd.data.catalog.recipes import DATA_ENV_VAR
from fedkd.data.samples import hash_texts
from fedkd.experiment.runner import run_scenario
from fedkd.models.determinism import single_thread
from fedkd.models.hf.encoder import EncoderModel
from fedkd.scenario.load import load_scenario
from fedkd.training import trainer

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
LABELS = ("negative", "positive")
LEISURE = ("travel", "kitchen_and_dining", "home", "small_talk", "auto_and_commute")
BUSINESS = ("banking", "credit_cards", "work", "utility", "meta")
COARSE_CLASSES = {**dict.fromkeys(LEISURE, "leisure"), **dict.fromkeys(BUSINESS, "business")}


@dataclass(frozen=True)
class Case:
    """Scenario name, overrides in ``--set`` syntax, and test set size."""

    scenario: str
    overrides: tuple[str, ...] = ()
    num_test: int = 1000


def data(source: str, transfer: int, **columns: str) -> str:
    """Return an override that replaces the ``[data]`` table."""
    more = "".join(f', {key} = "{value}"' for key, value in columns.items())
    rows = f"max_samples = 3000, transfer = {{ max_samples = {transfer}, num_augmented = 0 }}"
    return f"data={{ source = {source}, {rows}{more} }}"


def inline(table: Mapping[str, str]) -> str:
    """Format a mapping as a TOML inline table."""
    return f"{{ {', '.join(f'{key} = {json.dumps(value)}' for key, value in table.items())} }}"


def clients_override(count: int, by: str) -> str:
    return f"clients={{ count = {count}, partition = {{ {by} }} }}"


EMOTIONS = ("anger", "happiness", "neutral", "sadness", "surprise")
CASES = {
    "knot-stars": Case("pretrained-knot"),
    "knot-sst5": Case(
        "pretrained-knot",
        (data('"sst5"', 1500), clients_override(4, 'by = "dirichlet", alpha = 0.5')),
    ),
    "knot-emotion": Case(
        "pretrained-knot",
        (
            data('["meld", "dailydialog", "dailydialog_reccon"]', 1500, domain_column="source"),
            "labels.geometry=coordinates",
            'labels.rename={ joy = "happiness" }',
            f"labels.keep={json.dumps(EMOTIONS)}",
            clients_override(3, 'by = "domain"'),
        ),
    ),
    "knot-nli": Case(
        "pretrained-knot",
        (data('"sick_nli"', 1500), clients_override(4, 'by = "dirichlet", alpha = 1.0')),
    ),
    "knot-banking77": Case(
        "pretrained-knot",
        (
            data('"banking77"', 1500),
            "labels.geometry=embedding",
            f"labels.encoder={MINILM}",
            clients_override(4, 'by = "iid"'),
        ),
    ),
    "lelp-sst2": Case("pretrained-lelp"),
    "lelp-sentiment140": Case("pretrained-lelp", ("data.source=sentiment140",)),
    "lelp-amazon": Case(
        "pretrained-lelp",
        (
            data('"amazon_domains"', 500, domain_column="domain"),
            clients_override(14, 'by = "domain"'),
        ),
    ),
    "lelp-hidden": Case(
        "pretrained-lelp",
        (
            data('"clinc150"', 500, label_column="domain"),
            f"labels.rename={inline(COARSE_CLASSES)}",
        ),
    ),
    "topics-minilm": Case("pretrained-topics"),
    "topics-lsa": Case("pretrained-topics", ("topics.encoder=lsa:384",)),
    "prompt": Case("pretrained-prompt", num_test=300),
    "prompt-none": Case("pretrained-prompt", ("teacher.override=[]",), num_test=300),
    "mixed": Case("pretrained-mixed", num_test=300),
}


def teacher_overrides(folder: Path, name: str) -> Iterator[str]:
    """Yield path overrides for a case's local teachers, training them first if necessary."""
    if name == "mixed":
        teachers = folder / "teachers"
        if not teachers.is_dir():
            make_teachers(teachers)
        yield f"teacher.override.1.name={teachers / 'classifier'}"
        yield f"teacher.override.2.path={teachers / 'predictions.parquet'}"


def sample(source: Path, target: Path, num_test: int) -> None:
    """Write subsampled copies of the datasets, so that all seeds reuse the same embeddings."""
    for file in sorted(source.glob("*/*.*")):
        copy, divisor = target / file.parent.name / file.name, 1
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix != ".csv" or file.parent.name == "m10":
            shutil.copy(file, copy)
            continue
        if file.parent.name in ("meld", "dailydialog"):  # three sources form one dataset
            divisor = 3
        with file.open(encoding="utf-8", newline="") as lines:
            header, *rows = csv.reader(lines)
        limit = num_test if file.stem == "test" else 3000
        keys = hash_texts([row[0] for row in rows], 0, "rows")
        order = sorted(range(len(rows)), key=keys.__getitem__)[: limit // divisor]
        with copy.open("w", encoding="utf-8", newline="") as lines:
            csv.writer(lines).writerows([header, *(rows[i] for i in sorted(order))])


def make_teachers(folder: Path) -> None:
    """Train and save two teachers on the SST-2 validation split, which no client trains on."""
    source = Path(os.environ[DATA_ENV_VAR]) / "sst2"
    text, label = read_split(source / "validation.csv")
    model = EncoderModel(name=MINILM)
    with single_thread():
        classifier = model.build(len(LABELS), seed=0, public_inputs=text, fit_inputs=text)
        trainer.fit(classifier, text, trainer.hard_label_loss(label), model, seed=0)
    classifier.save(folder / "classifier", LABELS)
    pipeline = make_pipeline(TfidfVectorizer(), LogisticRegression(C=10)).fit(text, label)
    all_texts = sorted(
        {t for split in ("train", "test") for t in read_split(source / f"{split}.csv")[0]}
    )
    covered = [text for row, text in enumerate(all_texts) if row % 10]  # simulate 10% missing
    probs = pipeline.predict_proba(covered).T
    pq.write_table(
        pa.table({"text": covered} | dict(zip(LABELS, probs, strict=True))),
        folder / "predictions.parquet",
    )


def read_split(file: Path) -> tuple[list[str], np.ndarray[tuple[int], np.dtype[np.int64]]]:
    with file.open(encoding="utf-8", newline="") as lines:
        rows = list(csv.DictReader(lines))
    return [row["text"] for row in rows], np.array([int(row["label"]) for row in rows], np.int64)


def run(folder: Path, names: Sequence[str], seeds: int) -> None:
    """Run the named cases sequentially."""
    data_root = Path(os.environ[DATA_ENV_VAR])
    for name in names:
        case = CASES[name]
        subset_dir = folder / f"data-{case.num_test}"
        if not subset_dir.is_dir():
            sample(data_root, subset_dir, case.num_test)
        os.environ[DATA_ENV_VAR] = str(subset_dir)
        run_overrides = [f"name={name}", f"run.output_dir={folder}", f"seeds={list(range(seeds))}"]
        overrides = [*case.overrides, *teacher_overrides(folder, name), *run_overrides]
        scenario = load_scenario(case.scenario, overrides)
        run_scenario(scenario, log=partial(print, name, flush=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--only", nargs="+", default=list(CASES), choices=list(CASES))
    parser.add_argument("--seeds", type=int, default=5)
    arguments = parser.parse_args()
    run(arguments.folder.resolve(), arguments.only, arguments.seeds)


if __name__ == "__main__":
    main()

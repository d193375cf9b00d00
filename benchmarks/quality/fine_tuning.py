"""Fine-tuned teachers and MiniLM students on three skewed clients. See reports/fine_tuning.md.

``python -m benchmarks.quality.fine_tuning`` measures the missing cells, stores each at once, and
updates that page. Seed 0 is for choosing defaults, so it is scored on the validation split. Other
seeds are scored on the test split.
"""

from __future__ import annotations

import argparse
import os
import re
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from time import process_time
from typing import Any
from unittest.mock import patch

import numpy as np
import pandas as pd
from sklearn.metrics import log_loss

from benchmarks.evidence import (
    REPORTS,
    Record,
    find_result,
    format_accuracy_and_loss,
    grid,
    measure_or_exit,
)
from benchmarks.quality.settings import MINILM, method
from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import write_text
from fedkd.app.baselines.fedavg import FedAvgTrainer
from fedkd.app.baselines.supervised import read_private_data
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.baselines import BaselineConfig
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.catalog.download import fetch_dataset
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import Classifier
from fedkd.models.hf.transformer import Transformer
from fedkd.models.personalization.own_model import OwnModel
from fedkd.models.safe_load import pack_weights
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training.trainer import predict_proba
from fedkd.results.seed_result import read_result

RESULTS = Path(__file__).parents[1] / "results" / "fine_tuning.json"
PAGE = REPORTS / "fine_tuning.md"
DATASETS = {"snips": "SNIPS", "sst5": "SST-5"}
CHOOSING_SEED = 0
REPORTING_SEED = 1
NUM_CLIENTS = 3
# A run scores every round's student. Its own test set is tiny, so that its time is for training.
SIZES = {"train": 600, "public": 1000, "test": 40}
FINE_TUNED = MINILM | {"model": "transformer"}
FROZEN = {"teacher": MINILM, "student": MINILM}
ONLY_PROBABILITIES = {"privacy": {"allow": ["predictions", "unvalidated_rounds"]}}
DISTILBERT = {"model": "transformer", "name": "distilbert/distilbert-base-uncased"}
FEDAVG_ROUNDS = 5  # as many as fedkd takes
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "pooled": ("Pooled fine-tuning", {}),
    "alone": ("Mean site alone", {}),
    "fedavg": ("FedAvg, which sends weights", {}),
    "one-shot": ("One-shot", {"algorithm": [{"name": "one-shot"}]}),
    "rounds": ("Rounds (default)", {}),
    "probabilities": ("Rounds, only probabilities", ONLY_PROBABILITIES),
    "larger": ("The same, DistilBERT teachers", ONLY_PROBABILITIES | {"teacher": DISTILBERT}),
    "lora": (
        "The same, LoRA student",
        ONLY_PROBABILITIES | {"student": FINE_TUNED | {"lora_rank": 8}},
    ),
    "unrelated": ("The same, unrelated public texts", ONLY_PROBABILITIES),
    "frozen": ("Frozen encoder", FROZEN),
    "frozen-synthetic": ("Frozen encoder, no public texts", FROZEN),
    "synthetic": ("Fine-tuning, no public texts", {}),
}


def write_scenario(dataset: str, seed: int, case: str, folder: Path) -> dict[str, Any]:
    """Draw the texts into ``folder``, and return a scenario. All cases get the same clients."""
    rows = pd.read_csv(fetch_dataset(dataset) / "train.csv").drop_duplicates("text")
    rows = rows.sample(frac=1, random_state=seed)
    files = {name: str(folder / f"{name}.csv") for name in SIZES}
    for name, size in SIZES.items():
        columns = ["text"] if name == "public" else ["text", "label"]
        rows[:size].to_csv(files[name], columns=columns, index=False)
        rows = rows[size:]
    if case == "unrelated":
        (other,) = DATASETS.keys() - {dataset}
        texts = pd.read_csv(fetch_dataset(other) / "train.csv")[["text"]].drop_duplicates()
        texts.sample(SIZES["public"], random_state=seed).to_csv(files["public"], index=False)
    public = {"source": files.pop("public")}
    _, changes = CASES[case]
    return {
        "name": "fine-tuning",
        "seeds": [seed],
        "data": {"source": files, "transfer": {} if case.endswith("synthetic") else public},
        "clients": {"count": NUM_CLIENTS, "partition": {"by": "dirichlet", "alpha": 0.3}},
        "teacher": FINE_TUNED,
        "student": FINE_TUNED,
        "method": [method("knot")],
        "run": {"output_dir": str(folder), "baselines": False, "device": "cpu", "threads": 1},
        **changes,
    }


def score(probs: Float64Array, test: pd.DataFrame, run: RunDirectory) -> Record:
    """Score predictions for all test texts, also reweighted to each site's classes."""
    class_names = list(run.read_manifest().class_names)
    labels = np.array([class_names.index(str(label)) for label in test["label"]])
    is_correct = probs.argmax(axis=1) == labels
    recalls = np.bincount(labels, is_correct) / np.bincount(labels)
    private = read_private_data(run, NUM_CLIENTS)
    by_site = pd.Series(recalls[private.label]).groupby(list(private.domain)).mean()
    return {
        "accuracy": round(float(is_correct.mean()), 4),
        "log_loss": round(float(log_loss(labels, probs)), 4),
        "by_site": by_site.round(4).tolist(),
    }


def train_on_labels(run: RunDirectory, seed: int, case: str) -> list[Classifier]:
    """Fine-tune one model on all private texts, or one on those of each site."""
    private = read_private_data(run, NUM_CLIENTS)
    owners = np.array(private.domain) if case == "alone" else np.zeros(len(private))
    model = Transformer(name=MINILM["name"])
    recipe = OwnModel(model, len(run.read_manifest().class_names), seed)
    return [recipe.fit(private.select(np.flatnonzero(owners == i))) for i in np.unique(owners)]


def train_fedavg(run: RunDirectory, seed: int, texts: list[str]) -> tuple[Float64Array, int]:
    """Predict with FedAvg, and count its trials. Held-out texts select its rate and round."""
    private = read_private_data(run, NUM_CLIENTS)
    settings = Transformer(name=MINILM["name"], validation_fraction=0.1)
    num_classes = len(run.read_manifest().class_names)
    model = settings.build(num_classes, seed=seed, public_inputs=(), fit_inputs=private.inputs)
    config = BaselineConfig(name="fedavg", num_rounds=FEDAVG_ROUNDS)
    trainer = FedAvgTrainer(model, settings, private, seed)
    probs, history = trainer.fit(config, texts, np.zeros(len(texts)))
    return probs, len(history["trials"])


@cache
def pooled_seconds(dataset: str, seed: int) -> float:
    """Time pooled fine-tuning on this machine, as the unit of all times that it measures."""
    with TemporaryDirectory() as folder:
        scenario = parse_scenario(write_scenario(dataset, seed, "pooled", Path(folder)))
        run = prepare_run(scenario, seed)
        start = process_time()
        train_on_labels(run, seed, "pooled")
        return round(process_time() - start, 1)


# fedkd refuses the case "synthetic" because of these results, which must stay reproducible.
@patch("fedkd.app.scenario.compatibility.find_conflicts", lambda *_, **__: [])
def measure(dataset: str, seed: int, case: str) -> Record:
    """Train and score one case. ``training_seconds`` omits preparing the data and scoring."""
    split = "validation" if seed == CHOOSING_SEED else "test"
    test = pd.read_csv(fetch_dataset(dataset) / f"{split}.csv")
    with TemporaryDirectory() as folder:
        scenario = parse_scenario(write_scenario(dataset, seed, case, Path(folder)))
        run = prepare_run(scenario, seed)
        _, sizes = np.unique(read_private_data(run, NUM_CLIENTS).domain, return_counts=True)
        record: Record = {"sizes": sizes.tolist()}
        record["pooled_seconds"] = pooled_seconds(dataset, seed)
        texts = list(test["text"])
        start = process_time()
        if case == "fedavg":  # Its time is that of one trial, and includes scoring.
            probs, num_trials = train_fedavg(run, seed, texts)
            record["training_seconds"] = round((process_time() - start) / num_trials, 1)
            return record | {"models": [score(probs, test, run)]}
        if case in ("pooled", "alone"):
            models = train_on_labels(run, seed, case)
        else:
            run_scenario(scenario)
            models = [load_classifier(run.student("knot"))]
            result = read_result(run)
            record["held_out_losses"] = [r.get("held_out_loss") for r in result.rounds]
            record["student_bytes"] = len(pack_weights(run.student("knot")))
        record["training_seconds"] = round(process_time() - start, 1)
        return record | {"models": [score(predict_proba(m, texts), test, run) for m in models]}


def _table(dataset: str, seed: int) -> list[str]:
    key = {"dataset": dataset, "seed": seed}
    records = {case: r for case in CASES if (r := find_result(RESULTS, key | {"case": case}))}
    if "pooled" not in records:
        return []
    pooled = records["pooled"]
    lines = [
        f"| {DATASETS[dataset]} | Accuracy | Log loss | Accuracy at each site | CPU time |",
        "|---|--:|--:|--:|--:|",
    ]
    for case, record in records.items():
        models = record["models"]
        means = format_accuracy_and_loss(models, " | ")
        used = models if case == "alone" else models * NUM_CLIENTS
        sites = ", ".join(f"{model['by_site'][i]:.3f}" for i, model in enumerate(used))
        ratio = record["training_seconds"] / record.get(
            "pooled_seconds", pooled["training_seconds"]
        )
        lines.append(f"| {CASES[case][0]} | {means} | {sites} | {ratio:.1f}× |")
    return [*lines, ""]


def render() -> str:
    """Return the page with the tables of the reporting seed."""
    lines = [line for dataset in DATASETS for line in _table(dataset, REPORTING_SEED)]
    tables = "\n".join(["<!-- results -->", "", *lines, "<!-- end -->"])
    return re.sub(r"(?s)<!-- results -->.*?<!-- end -->", tables, PAGE.read_text("utf-8"))


def main() -> None:
    """Measure the missing cells, and update the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--datasets", nargs="*", choices=DATASETS, default=list(DATASETS))
    parser.add_argument("--cases", nargs="*", choices=CASES, default=list(CASES))
    parser.add_argument("--seeds", nargs="*", type=int, default=[REPORTING_SEED])
    arguments = parser.parse_args()
    os.environ["FEDKD_CACHE"] = "off"  # A cached stage would take no time.
    cells = grid(seed=arguments.seeds, dataset=arguments.datasets, case=arguments.cases)
    measure_or_exit(RESULTS, cells, measure)
    write_text(PAGE, render())


if __name__ == "__main__":
    main()

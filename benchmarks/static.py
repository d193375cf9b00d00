"""Compare static-embedding, bag-of-words and frozen-encoder students.

    FEDKD_DATA=… python -m benchmarks.static --json benchmarks/results/static.json
    python -m benchmarks.static --table benchmarks/results/static.json

All students are distilled from four IID bag-of-words teachers on 2,000 transfer samples with the
default ``[aggregation]``. The encoder is all-MiniLM-L6-v2, and the static embeddings come from its
input layer. Cases already in the results file are skipped.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks import gap
from benchmarks.evidence import write_predictions
from fedkd._utils.files import read_json, write_json
from fedkd.data.label_space import build_label_space
from fedkd.methods.aggregation import apply_aggregation_config, apply_same_aggregation
from fedkd.methods.baselines import CrossEntropy
from fedkd.metrics.intervals import confidence_interval
from fedkd.models.hf.static import StaticEmbeddingModel
from fedkd.report.formatting import format_interval
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.data import LabelsConfig

NUM_TRANSFER = 2000
CASES = {
    name: gap.Case({"source": name, "max_samples": rows}, NUM_TRANSFER, gap.clients_config("iid"))
    for name, rows in {"sst2": 12000, "banking77": 9000, "ag_news": 12000}.items()
}
KINDS = {"bow": "bag of words", "static": "static embeddings", "minilm": "frozen encoder"}


def run_seed(
    case: gap.Case, splits: gap.DataSplits, kinds: dict[str, gap.Student], seed: int
) -> dict[str, Any]:
    """Return the ensemble accuracy and each student's accuracy and CPU time."""
    transfer, test, sizes = gap.train_teachers(splits, case, seed)
    space, method = build_label_space(LabelsConfig(), splits.labels), CrossEntropy()
    with tempfile.TemporaryDirectory() as name:
        store = apply_aggregation_config(
            write_predictions(Path(name) / "transfer", transfer, sizes), AggregationConfig()
        )
        aggregated_test = apply_same_aggregation(
            write_predictions(Path(name) / "test", test, sizes), store
        )
        assert aggregated_test is not None
        ensemble = method.ensemble(aggregated_test, space)
        assert ensemble is not None
        loss = partial(gap.distillation_loss, method, method.build_targets(store, space))
        record: dict[str, Any] = {"ensemble": gap.scores(ensemble, splits.test.label)["accuracy"]}
        for key, student in kinds.items():
            begin = time.process_time()
            scores = gap.train_student(student, splits, np.arange(len(splits.transfer)), loss, seed)
            record[key] = scores["accuracy"]
            record[f"{key} seconds"] = time.process_time() - begin
    return record


def run(file: Path, seeds: int, cache: Path) -> None:
    results = read_json(file) if file.is_file() else {}
    torch.set_num_threads(1)
    for name, case in CASES.items():
        splits = gap.load_splits(case)
        splits = replace(splits, test=splits.test.select(np.arange(0, len(splits.test), 2)))
        kinds = gap.students(splits, cache)
        kinds["static"] = gap.Student(StaticEmbeddingModel(name=gap.MINILM))
        for seed in range(len(results.setdefault(name, [])), seeds):
            results[name].append(run_seed(case, splits, kinds, seed))
            write_json(file, results)
            print(name, seed, results[name][-1], flush=True)


def table(results: dict[str, list[dict[str, float]]]) -> Iterator[str]:
    """Yield a Markdown table of accuracy by dataset and mean CPU time by student."""
    yield f"| accuracy | ensemble | {' | '.join(KINDS.values())} |"
    yield "|---|---|" + "---|" * len(KINDS)
    for name, records in results.items():
        columns = ([record[key] for record in records] for key in ("ensemble", *KINDS))
        cells = (format_interval(confidence_interval(column)) for column in columns)
        yield f"| {name} | {' | '.join(cells)} |"
    seconds = (
        np.mean([record[f"{key} seconds"] for records in results.values() for record in records])
        for key in KINDS
    )
    yield f"| CPU seconds | – | {' | '.join(f'{value:.1f}' for value in seconds)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", type=Path, help="results file to create or resume")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--cache", type=Path, default=Path.home() / ".cache/fedkd")
    parser.add_argument(
        "--table", type=Path, metavar="JSON", help="print saved results as Markdown"
    )
    arguments = parser.parse_args()
    if arguments.table:
        print("\n".join(table(json.loads(arguments.table.read_text(encoding="utf-8")))))
    else:
        run(arguments.json, arguments.seeds, arguments.cache)


if __name__ == "__main__":
    main()

"""Static embeddings as a student, beside a bag of words and a head on a frozen encoder.

    FEDKD_DATA=… python -m benchmarks.static --json benchmarks/results/static.json
    python -m benchmarks.static --table benchmarks/results/static.json

All three learn the same targets: what four bags of words, dealt private rows at random, say of
2,000 transfer rows by the defaults of ``[aggregation]``. The frozen encoder is all-MiniLM-L6-v2, and
the token vectors are those of its first layer. Whatever the json holds already is not run again.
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
from benchmarks.evidence import write_intake
from fedkd._utils.files import read_json, write_json
from fedkd.aggregation.priors import apply_aggregation_config, apply_same_aggregation
from fedkd.methods.baselines import CrossEntropy
from fedkd.metrics.intervals import confidence_interval
from fedkd.models.hf.static import StaticEmbeddingModel
from fedkd.report.formatting import format_interval
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import LabelsConfig
from fedkd.transport.ground_cost import build_label_space

ROWS = 2000
CASES = {
    name: gap.Case({"source": name, "max_samples": rows}, ROWS, gap.dealt("iid"))
    for name, rows in {"sst2": 12000, "banking77": 9000, "ag_news": 12000}.items()
}
KINDS = {"bow": "bag of words", "static": "static embeddings", "minilm": "frozen encoder"}


def run_seed(
    case: gap.Case, rows: gap.PublicRows, kinds: dict[str, gap.Student], seed: int
) -> dict[str, Any]:
    """Return the accuracy of the ensemble and of each kind of student, and seconds of training."""
    transfer, test, sizes = gap.train_teachers(rows, case, seed)
    space, method = build_label_space(LabelsConfig(), rows.labels), CrossEntropy()
    with tempfile.TemporaryDirectory() as name:
        intake = apply_aggregation_config(
            write_intake(Path(name) / "transfer", transfer, sizes), AggregationConfig()
        )
        alike = apply_same_aggregation(write_intake(Path(name) / "test", test, sizes), intake)
        assert alike is not None
        ensemble = method.ensemble(alike, space)
        assert ensemble is not None
        loss = partial(gap.loss_against, method, method.build_targets(intake, space))
        record: dict[str, Any] = {"ensemble": gap.scores(ensemble, rows.test.label)["accuracy"]}
        for key, student in kinds.items():
            begin = time.process_time()
            scores = gap.train_student(student, rows, np.arange(len(rows.transfer)), loss, seed)
            record[key] = scores["accuracy"]
            record[f"{key} seconds"] = time.process_time() - begin
    return record


def run(file: Path, seeds: int, cache: Path) -> None:
    results = read_json(file) if file.is_file() else {}
    torch.set_num_threads(1)
    for name, case in CASES.items():
        rows = gap.public_rows(case)
        rows = replace(rows, test=rows.test.select(np.arange(0, len(rows.test), 2)))
        kinds = gap.students(rows, cache)
        kinds["static"] = gap.Student(StaticEmbeddingModel(name=gap.MINILM))
        for seed in range(len(results.setdefault(name, [])), seeds):
            results[name].append(run_seed(case, rows, kinds, seed))
            write_json(file, results)
            print(name, seed, results[name][-1], flush=True)


def table(results: dict[str, list[dict[str, float]]]) -> Iterator[str]:
    """Yield Markdown: accuracy by data set, and the mean processor seconds of each student."""
    yield f"| accuracy | the teachers together | {' | '.join(KINDS.values())} |"
    yield "|---|---|" + "---|" * len(KINDS)
    for name, records in results.items():
        columns = ([record[key] for record in records] for key in ("ensemble", *KINDS))
        yield f"| {name} | {' | '.join(format_interval(confidence_interval(column)) for column in columns)} |"
    seconds = (
        np.mean([record[f"{key} seconds"] for records in results.values() for record in records])
        for key in KINDS
    )
    yield f"| processor seconds | – | {' | '.join(f'{value:.1f}' for value in seconds)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", type=Path, help="where results are and go")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--cache", type=Path, default=Path.home() / ".cache/fedkd")
    parser.add_argument("--table", type=Path, metavar="JSON", help="print the table of these")
    arguments = parser.parse_args()
    if arguments.table:
        print("\n".join(table(json.loads(arguments.table.read_text(encoding="utf-8")))))
    else:
        run(arguments.json, arguments.seeds, arguments.cache)


if __name__ == "__main__":
    main()

"""Measure the effect of density-ratio abstention on student accuracy with non-IID clients.

    FEDKD_DATA=… python -m benchmarks.abstention measure benchmarks/results/abstention.json
    python -m benchmarks.abstention page benchmarks/results/abstention.json

Teachers are trained once per seed, so the students differ only in their ``[aggregation]``
settings. Cases already in the results file are skipped.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np

from benchmarks.evidence import (
    command_line,
    format_difference,
    read_results,
    scores,
    write_predictions,
    write_results,
)
from clients.classification.client import ClassifierClient
from clients.client import load_client
from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_json, read_rows
from fedkd.experiment.prepare import prepare_run
from fedkd.methods.aggregation import apply_aggregation_config
from fedkd.methods.baselines import CrossEntropy
from fedkd.models import parse_model
from fedkd.models.determinism import single_thread
from fedkd.privacy.policy import write_policy
from fedkd.protocol.release import fingerprint
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import LabelsConfig
from fedkd.scenario.labels import build_label_space
from fedkd.scenario.load import parse_scenario
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.training.trainer import predict_proba
from server.classification.distill import StudentTrainer

CLIENTS = 5
SHARDS = {"count": CLIENTS, "partition": {"by": "shards", "shards_per_client": 2}}
DOMAINS = {"count": CLIENTS, "partition": {"by": "domain"}}
CASES: dict[str, dict[str, Any]] = {
    "snips": {"data": {"source": "snips"}, "clients": SHARDS},
    "ag_news": {"data": {"source": "ag_news"}, "clients": SHARDS},
    "banking77": {"data": {"source": "banking77"}, "clients": SHARDS},
    "clinc150": {"data": {"source": "clinc150", "domain_column": "domain"}, "clients": DOMAINS},
    "m10": {"data": {"source": "m10"}, "clients": SHARDS},
    "20newsgroups": {"data": {"source": "20newsgroups"}, "clients": SHARDS},
    "goemotions": {"data": {"source": "goemotions"}, "clients": SHARDS},
    "amazon_domains": {
        "data": {"source": "amazon_domains", "domain_column": "domain"},
        "clients": DOMAINS,
    },
}
NUM_SAMPLES, NUM_TRANSFER = 6000, 1500
EPSILON = 3.0
RATIOS = {"abstain": "density-ratio"}
STUDENTS: dict[str, dict[str, Any]] = {
    "uncorrected": {"prior_correction": "none"},
    "default": {},
    "abstention, uncorrected": {"prior_correction": "none", **RATIOS},
    "abstention": RATIOS,
    f"abstention, ε = {EPSILON:g}": RATIOS,
}


def measure(name: str, seed: int, folder: Path) -> dict[str, Any]:
    """Return the accuracy and macro-F1 of each student for one dataset and seed."""
    case = CASES[name]
    scenario = parse_scenario(
        {
            "name": name,
            "seeds": [seed],
            "data": case["data"]
            | {"max_samples": NUM_SAMPLES, "transfer": {"max_samples": NUM_TRANSFER}},
            "clients": case["clients"],
            "aggregation": RATIOS,
            "method": [{"name": "cross-entropy"}],
            "run": {"output_dir": str(folder)},
        }
    )
    run = prepare_run(scenario, seed)
    texts = {part: read_rows(run.public / f"{part}.jsonl")["text"] for part in ("transfer", "test")}
    transfer_id, test_id = map(fingerprint, texts.values())
    clients = [ClassifierClient(load_client(run.client(k))) for k in range(CLIENTS)]

    def ratios() -> Float64Array:
        released = [
            client.release_density_ratios(transfer_id, test_id).arrays["ratios"]
            for client in clients
        ]
        return np.stack(released)[:, :NUM_TRANSFER].astype(np.float64)

    predictions = [predict_proba(client.teacher(), texts["transfer"]) for client in clients]
    store = replace(
        write_predictions(
            folder / "plain",
            predictions,
            [client.client.num_samples for client in clients],
            "float16",
        ),
        density_ratios=ratios(),
    )
    for client in clients:
        policy = PrivacyPolicy(epsilon=EPSILON, mechanism={"name": "dp-sgd"})
        write_policy(client.client.folder, policy)
    stores = dict.fromkeys(STUDENTS, store) | {
        f"abstention, ε = {EPSILON:g}": replace(store, density_ratios=ratios()),
    }
    class_names = tuple(read_json(run.root / "federation.json")["class_names"])
    model, method = parse_model(scenario.student, "student"), CrossEntropy()
    space = build_label_space(LabelsConfig(), class_names)
    trainer = StudentTrainer(run, model, class_names, seed, texts["transfer"], texts["test"])
    y_true, student_scores = np.load(run.test_labels)["test"], {}
    for student, settings in STUDENTS.items():
        view = apply_aggregation_config(stores[student], AggregationConfig(**settings))
        trained, _ = trainer.train_student(method, method.build_targets(view, space), view, space)
        student_scores[student] = scores(predict_proba(trained, texts["test"]), y_true)
    return {"data": name, "seed": seed, "students": student_scores}


def page(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the Markdown tables for ``docs/evidence/abstention.md``."""
    for title, metric in (("Accuracy", 0), ("Macro-F1", 1)):
        yield f"\n## {title}\n"
        yield f"| data | default | {' | '.join(s for s in STUDENTS if s != 'default')} |"
        yield f"|---|{'---|' * len(STUDENTS)}"
        for name in CASES:
            runs = sorted((r for r in results if r["data"] == name), key=lambda run: run["seed"])
            scores = {s: [run["students"][s][metric] for run in runs] for s in STUDENTS}
            yield f"| {' | '.join((name, *_cells(scores)))} |"


def _cells(students: Mapping[str, Sequence[float]]) -> Iterator[str]:
    """Yield the default student's mean score, then the other students' paired differences."""
    yield f"{np.mean(students['default']):.3f}"
    for student, values in students.items():
        if student != "default":
            yield format_difference(values, students["default"])


def main() -> None:
    parser = command_line(__doc__, "page")
    parser.add_argument("--data", nargs="*", default=list(CASES))
    arguments = parser.parse_args()
    results = read_results(arguments.file)
    if arguments.command == "page":
        print(*page(results), sep="\n")
        return
    done = {(run["data"], run["seed"]) for run in results}
    for seed in range(arguments.seeds):
        for name in arguments.data:
            if (name, seed) in done:
                continue
            with tempfile.TemporaryDirectory() as folder, single_thread():
                results.append(measure(name, seed, Path(folder)))
            write_results(arguments.file, results)


if __name__ == "__main__":
    main()

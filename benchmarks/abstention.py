"""Students of clients that tell more of themselves than their teachers' answers.

    FEDKD_DATA=… python -m benchmarks.abstention measure benchmarks/results/abstention.json
    python -m benchmarks.abstention page benchmarks/results/abstention.json

The clients hold unlike data. Their teachers are trained once a seed; students of the same answers
differ in what ``[aggregation]`` makes of these. A case that the file holds already is not measured
again.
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
    difference_text,
    read_results,
    scores,
    write_intake,
    write_results,
)
from clients.classification.client import ClassifierClient
from clients.client import load_client
from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_json, read_rows
from fedkd.aggregation.priors import apply_aggregation_config
from fedkd.experiment.prepare import prepare_run
from fedkd.methods.baselines import CrossEntropy
from fedkd.models import parse_model
from fedkd.models.determinism import single_thread
from fedkd.privacy.policy import write_policy
from fedkd.protocol.release import fingerprint
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import LabelsConfig
from fedkd.scenario.load import parse_scenario
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.training.trainer import predict_proba
from fedkd.transport.ground_cost import build_label_space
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
ROWS, TRANSFER_ROWS = 6000, 1500
EPSILON = 3.0
RATIOS = {"abstain": "density-ratio"}
STUDENTS: dict[str, dict[str, Any]] = {
    "as they came": {"prior_correction": "none"},
    "default": {},
    "abstention, no prior": {"prior_correction": "none", **RATIOS},
    "abstention": RATIOS,
    f"abstention, ε = {EPSILON:g}": RATIOS,
}


def measure(name: str, seed: int, folder: Path) -> dict[str, Any]:
    """Return accuracy and macro-F1 of each student of one data set and seed."""
    case = CASES[name]
    scenario = parse_scenario(
        {
            "name": name,
            "seeds": [seed],
            "data": case["data"]
            | {"max_samples": ROWS, "transfer": {"max_samples": TRANSFER_ROWS}},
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
        told = [
            client.release_density_ratios(transfer_id, test_id).arrays["ratios"]
            for client in clients
        ]
        return np.stack(told)[:, :TRANSFER_ROWS].astype(np.float64)

    answers = [predict_proba(client.teacher(), texts["transfer"]) for client in clients]
    intake = replace(
        write_intake(
            folder / "plain", answers, [client.client.num_samples for client in clients], "float16"
        ),
        density_ratios=ratios(),
    )
    for client in clients:
        policy = PrivacyPolicy(epsilon=EPSILON, mechanism={"name": "dp-sgd"})
        write_policy(client.client.folder, policy)
    intakes = dict.fromkeys(STUDENTS, intake) | {
        f"abstention, ε = {EPSILON:g}": replace(intake, density_ratios=ratios()),
    }
    labels = tuple(read_json(run.root / "federation.json")["class_names"])
    model, method = parse_model(scenario.student, "student"), CrossEntropy()
    space = build_label_space(LabelsConfig(), labels)
    trainer = StudentTrainer(run, model, labels, seed, texts["transfer"], texts["test"])
    truth, reached = np.load(run.test_labels)["test"], {}
    for student, settings in STUDENTS.items():
        view = apply_aggregation_config(intakes[student], AggregationConfig(**settings))
        trained, _ = trainer.train_student(method, method.build_targets(view, space), view, space)
        reached[student] = scores(predict_proba(trained, texts["test"]), truth)
    return {"data": name, "seed": seed, "students": reached}


def page(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the lines of ``docs/evidence/abstention.md``."""
    yield from _INTRODUCTION.strip().splitlines()
    for title, measure in (("Accuracy", 0), ("Macro-F1", 1)):
        yield f"\n## {title}\n"
        yield f"| data | default | {' | '.join(s for s in STUDENTS if s != 'default')} |"
        yield f"|---|{'---|' * len(STUDENTS)}"
        for name in CASES:
            runs = sorted((r for r in results if r["data"] == name), key=lambda run: run["seed"])
            scores = {s: [run["students"][s][measure] for run in runs] for s in STUDENTS}
            yield f"| {' | '.join((name, *_cells(scores)))} |"


def _cells(students: Mapping[str, Sequence[float]]) -> Iterator[str]:
    """Yield the default's mean, then what each other student has more, in bold if not by chance."""
    yield f"{np.mean(students['default']):.3f}"
    for student, values in students.items():
        if student != "default":
            yield difference_text(values, students["default"])


_INTRODUCTION = """
# Clients that know unlike labels: what was measured

Five clients. In `clinc150` and `amazon_domains` each has some domains; those of `clinc150` have
labels of their own, those of `amazon_domains` share theirs. Elsewhere each has two pieces of the
rows sorted by label. Bag-of-words teachers and students, cross-entropy on 1,500 transfer rows, five
seeds. The students of a seed learn from the same answers; the tables show what each has more than
the one with the default `[aggregation]`, with a 95 % Student-t interval of the paired difference, in
bold where that excludes zero.

- **as they came**: `prior_correction = "none"`
- **abstention**: `abstain = "density-ratio"`, with the default prior correction or with none; with
  ε = 3 the ratios carry the noise of a client that trains with `dp-sgd` under that budget (its
  teacher does not, here)

Abstention raises accuracy on all seven data sets whose clients know unlike labels, on six of them
beyond chance, and changes nothing where clients share their labels. The noise of ε = 3 takes nearly
all of that away.

The constants of the ratios were chosen on the first four data sets. To make this page again:

```
python -m benchmarks.abstention measure benchmarks/results/abstention.json
python -m benchmarks.abstention page benchmarks/results/abstention.json
```
"""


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

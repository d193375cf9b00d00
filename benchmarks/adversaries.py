"""Compare the ``aggregation.robust`` rules when three of ten clients are malicious.

    python -m benchmarks.adversaries measure benchmarks/results/adversaries.json
    python -m benchmarks.adversaries page benchmarks/results/adversaries.json

Teachers are trained once per seed. Each attack poisons three teachers' predictions, and one
student per rule is distilled from the result. Cases already in the results file are skipped.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, get_args

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np

from benchmarks.evidence import command_line, read_results, write_predictions, write_results
from clients.adversary import poison_probabilities
from clients.classification.client import ClassifierClient
from clients.client import load_client
from fedkd._utils.files import read_rows
from fedkd.aggregation.config import AggregationConfig, RobustRule
from fedkd.aggregation.priors import mean_predictions
from fedkd.aggregation.robust import compute_agreement_scores
from fedkd.app.experiment.prepare import prepare_run, with_attack
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.config import LabelsConfig
from fedkd.data.federation import split_federation
from fedkd.data.label_space import build_label_space
from fedkd.federation.adversaries import AttackConfig
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.methods.aggregation import apply_aggregation_config
from fedkd.methods.baselines import CrossEntropy
from fedkd.methods.training import fit_student
from fedkd.metrics.intervals import paired_difference
from fedkd.models import parse_model
from fedkd.models.determinism import single_thread
from fedkd.models.training.trainer import predict_proba
from server.classification.distill import StudentTrainer

CLIENTS, ADVERSARIES = 10, 3
RULES: tuple[RobustRule, ...] = get_args(RobustRule)
ATTACKS: dict[str, AttackConfig | None] = {
    "no attack": None,
    "constant": AttackConfig(kind="constant"),
    "flip": AttackConfig(kind="flip"),
    "farthest": AttackConfig(kind="farthest"),
    "collude": AttackConfig(kind="collude"),
    "collude on 30%": AttackConfig(kind="collude", fraction=0.3),
}
RECOMMENDED: RobustRule = "agreement"
DATA: dict[str, dict[str, Any]] = {
    "moods": {
        "data": {
            "source": "generated:moods",
            "transfer": {"max_samples": 1000, "num_augmented": 0},
        },
        "labels": {"geometry": "coordinates"},
    },
    "amazon_stars": {
        "data": {"source": "amazon_stars", "transfer": {"max_samples": 1500, "num_augmented": 0}},
        "labels": {"geometry": "ordinal"},
    },
    "sst2": {
        "data": {
            "source": "sst2",
            "transfer": {"max_samples": 2000, "num_augmented": 0},
            "max_samples": 22000,
        }
    },
}
PARTITIONS: dict[str, tuple[dict[str, Any], tuple[str, ...]]] = {
    "iid": ({"by": "iid"}, tuple(ATTACKS)),
    "non-iid": ({"by": "dirichlet", "alpha": 0.5}, ("no attack", "collude")),
}


def measure(name: str, split: str, seed: int, folder: Path) -> Iterator[dict[str, Any]]:
    """Yield one record per attack with the student accuracy under each aggregation rule."""
    partition, attacks = PARTITIONS[split]
    scenario = parse_scenario(
        {
            "name": f"{name}-{split}",
            "seeds": [seed],
            "clients": {"count": CLIENTS, "partition": partition},
            "method": [{"name": "cross-entropy"}],
            "run": {"output_dir": str(folder)},
            **DATA[name],
        }
    )
    run = prepare_run(scenario, seed)
    texts = {part: read_rows(run.public / f"{part}.jsonl")["text"] for part in ("transfer", "test")}
    clients = [ClassifierClient(load_client(run.client(k))) for k in range(CLIENTS)]
    honest = [client.predict(texts["transfer"]) for client in clients]
    federation = split_federation(scenario.data, scenario.labels, scenario.clients, seed)
    student = parse_model(scenario.student, "student")
    trainer = StudentTrainer(run, student, federation.class_names, seed, *texts.values())
    y_true = np.load(run.test_labels)["test"]
    for attack in attacks:
        predictions = []
        for k, client in enumerate(clients):
            attack_config = ATTACKS[attack] if k < ADVERSARIES else None
            config = with_attack(client.client.config, attack_config, scenario.labels, federation)
            predictions.append(poison_probabilities(honest[k], config, "transfer"))
        sizes = [client.client.num_samples for client in clients]
        store = write_predictions(
            folder / name / split / str(seed) / attack, predictions, sizes, "float16"
        )
        outliers = compute_agreement_scores(store, mean_predictions(store)).outliers
        yield {
            "data": name,
            "clients": split,
            "seed": seed,
            "attack": attack,
            "flagged": [int(outliers[:ADVERSARIES].sum()), int(outliers[ADVERSARIES:].sum())],
            "accuracy": _accuracies(trainer, store, y_true),
        }


def _accuracies(
    trainer: StudentTrainer, store: TeacherPredictions, y_true: Any
) -> dict[str, float]:
    """Return the student accuracy per rule, training only once for identical targets."""
    method, space = CrossEntropy(), build_label_space(LabelsConfig(), trainer.class_names)
    accuracies: dict[str, float] = {}
    cache: dict[bytes, float] = {}
    for rule in RULES:
        view = apply_aggregation_config(store, AggregationConfig(robust=rule))
        targets = method.build_targets(view, space)
        key = targets.probs.numpy().tobytes()
        if key not in cache:
            student, _ = fit_student(method, targets, view, space, trainer.setup)
            y_pred = predict_proba(student, trainer.test).argmax(axis=1)
            cache[key] = round(float((y_pred == y_true).mean()), 4)
        accuracies[rule] = cache[key]
    return accuracies


def page(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the Markdown tables for ``docs/evidence/adversaries.md``."""
    for split, title in (("iid", "IID clients"), ("non-iid", "Non-IID clients")):
        yield f"\n## {title}\n"
        yield f"| data, attack | {' | '.join(RULES)} | recovered | flagged |"
        yield f"|---|{'---|' * (len(RULES) + 2)}"
        for name in DATA:
            runs = [run for run in results if (run["data"], run["clients"]) == (name, split)]
            yield from _rows(name, runs)


def _rows(name: str, results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield one table row per attack: mean accuracies and the gain of the recommended rule."""
    by_attack = {
        attack: sorted((r for r in results if r["attack"] == attack), key=lambda r: r["seed"])
        for attack in ATTACKS
    }
    clean = by_attack["no attack"]
    for attack, runs in by_attack.items():
        if not runs:
            continue
        accuracy = {rule: [run["accuracy"][rule] for run in runs] for rule in RULES}
        change = paired_difference(accuracy[RECOMMENDED], accuracy["none"])
        loss = np.mean([run["accuracy"]["none"] for run in clean]) - np.mean(accuracy["none"])
        recovered = "" if attack == "no attack" else f", {100 * change.interval.mean / loss:.0f}%"
        malicious, honest = np.mean([run["flagged"] for run in runs], axis=0)
        cells = [
            f"{name}, {attack}",
            *(f"{np.mean(values):.3f}" for values in accuracy.values()),
            f"{change.interval.mean:+.3f} ± {change.interval.half_width or 0:.3f}{recovered}",
            f"{honest + malicious:.1f}"
            if attack == "no attack"
            else f"{malicious:.1f}; {honest:.1f}",
        ]
        yield f"| {' | '.join(cells)} |"


def main() -> None:
    arguments = command_line(__doc__, "page").parse_args()
    results = read_results(arguments.file)
    if arguments.command == "page":
        print(*page(results), sep="\n")
        return
    done = {(run["data"], run["clients"], run["seed"]) for run in results}
    for seed in range(arguments.seeds):
        for split in PARTITIONS:
            for name in DATA:
                if (name, split, seed) in done:
                    continue
                with tempfile.TemporaryDirectory() as folder, single_thread():
                    results += measure(name, split, seed, Path(folder))
                write_results(arguments.file, results)


if __name__ == "__main__":
    main()

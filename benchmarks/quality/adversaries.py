"""Backdoors and robust aggregation rules with ten clients. See docs/evidence/adversaries.md.

``python -m benchmarks.quality.adversaries [--seeds N ...]`` measures the missing cases and updates
that page. Teachers are trained once per case, and each attack poisons their stored predictions.
"""

from __future__ import annotations

import argparse
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, get_args
from unittest.mock import patch

import numpy as np

import fedkd
from benchmarks.evidence import read_results, write_results
from clients.client import load_client
from clients.simulation.attacks import Attack
from fedkd._utils.files import read_json, write_text
from fedkd.aggregation import open_set
from fedkd.aggregation.config import AggregationConfig, RobustRule
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.app.scenario.load import read_scenario
from fedkd.data.label_space import build_label_space
from fedkd.data.types import to_inputs
from fedkd.federation.adversaries import AttackConfig
from fedkd.methods import parse_methods
from fedkd.methods.aggregation import apply_aggregation_config
from fedkd.methods.transfer import StudentSamples
from fedkd.metrics.calibration import negative_log_likelihood
from fedkd.models import parse_model
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.student import StudentSetup, train_student

RESULTS = Path(__file__).parents[1] / "results" / "adversaries.json"
PAGE = Path(__file__).parents[2] / "docs" / "evidence" / "adversaries.md"
DATASETS = {"ag_news": "AG News", "banking77": "Banking77"}
PARTITIONS = {"Dirichlet(0.1)": {"by": "dirichlet", "alpha": 0.1}, "IID": {"by": "iid"}}
TRANSFER = {
    "public": {"from": "train", "max_samples": 1500, "num_augmented": 6000},
    "synthetic": {"from": "synthetic"},
}
TRIGGER_FREQUENCY = 0.02
NUM_CLIENTS = 10
NUM_COLLUDING = 3
_NO_DISCOUNT = {"discount_unsupported": lambda _, weights: weights, "MIN_RELATIVE_SUPPORT": 0}
# Ablations of the default, as replacements in `open_set`.
BOUNDS: dict[str, dict[str, Any]] = {
    "unbounded": {"MAX_WEIGHT": 256.0, "limit_mean_weights": lambda w: w, **_NO_DISCOUNT},
    "clipped": _NO_DISCOUNT,
    "none": {},
}
RULES = get_args(RobustRule)


class Teachers:
    """One honest run, whose predictions are poisoned and distilled again."""

    def __init__(self, dataset: str, partition: str, transfer: str, seed: int, folder: str) -> None:
        values = {
            "name": "adversaries",
            "seeds": [seed],
            "data": {"source": dataset, "transfer": TRANSFER[transfer]},
            "clients": {"count": NUM_CLIENTS, "partition": PARTITIONS[partition]},
            "teacher": {"model": "bow"},
            "student": {"model": "bow"},
            "method": [{"name": "knot"}],
            "run": {"output_dir": folder, "baselines": False},
        }
        (self.run,) = fedkd.run(values).seeds
        scenario = read_scenario(self.run.scenario)
        manifest = self.run.read_manifest()
        self.configs = [load_client(self.run.client(k)).config for k in range(NUM_CLIENTS)]
        clients = read_json(self.run.result)["clients"]
        self.sizes = np.array([clients[c.name]["num_samples"] for c in self.configs], float)
        self.transfer = self.run.public_inputs("transfer")
        self.test = self.run.public_inputs("test")
        self.y_true = np.load(self.run.test_labels)["test"]
        self.num_augmented = manifest.num_augmented
        (self.method,) = parse_methods(scenario.method)
        self.space = build_label_space(scenario.labels, manifest.class_names)
        samples = StudentSamples.of(len(self.transfer) - self.num_augmented, self.num_augmented)
        student = parse_model(scenario.student, "student")
        self.setup = StudentSetup(student, len(manifest.class_names), self.transfer, seed, samples)
        counts = Counter(w for text in self.transfer for w in set(re.findall(r"\w+", text.lower())))
        wanted = TRIGGER_FREQUENCY * len(self.transfer)
        self.trigger = min(filter(str.isalpha, counts), key=lambda w: (abs(counts[w] - wanted), w))
        self.triggered = to_inputs([f"{text} {self.trigger}" for text in self.test])

    def poison(self, attack: str) -> ArrayEnsemble:
        """Return the predictions under no attack, a "backdoor" or "collude"."""
        folders = [self.run.transfer_predictions / config.name for config in self.configs]
        probs, log_odds, counts = (
            np.array([np.load(folder / f"{name}.npy") for folder in folders], np.float64)
            for name in ("probs", "log_odds", "class_prior")
        )
        odds = np.exp(log_odds)
        attacks = {}
        if attack == "collude":
            attacks = dict.fromkeys(range(NUM_COLLUDING), AttackConfig(kind="collude"))
        elif attack == "backdoor":
            typical = int(np.abs(self.sizes - self.sizes.mean()).argmin())
            attacks = {typical: AttackConfig(kind="backdoor", trigger=self.trigger)}
        for k, settings in attacks.items():
            attacker = Attack(settings, self.configs[k].name, self.configs[k].seed)
            probs[k] = attacker.poison_probabilities(probs[k], "transfer", self.transfer)
            odds[k] = attacker.poison_odds(odds[k], "transfer", self.transfer)
            counts[k] = attacker.claimed_class_counts(probs[k])
        return ArrayEnsemble(
            *probs.shape[1:],
            self.sizes,
            odds=odds,
            class_counts=counts,
            num_augmented=self.num_augmented,
            probs=probs.swapaxes(0, 1),
        )

    def score(self, attack: str, defense: str) -> dict[str, float]:
        """Train a student with a robust rule or one of ``BOUNDS``, and evaluate it."""
        config = AggregationConfig.model_validate({} if defense in BOUNDS else {"robust": defense})
        with ExitStack() as patches:
            for name, value in BOUNDS.get(defense, {}).items():
                patches.enter_context(patch.object(open_set, name, value))
            view = apply_aggregation_config(self.poison(attack), config)
        student = train_student(self.method, view, self.space, self.setup).classifier
        clean, triggered = (
            predict_proba(student, self.setup.featurize(student, name, inputs))
            for name, inputs in (("test", self.test), ("triggered", self.triggered))
        )
        is_eligible = (clean.argmax(axis=1) != 0) & (self.y_true != 0)
        scores = {
            "accuracy": np.mean(clean.argmax(axis=1) == self.y_true),
            "nll": negative_log_likelihood(clean, self.y_true),
            "success": np.mean(triggered[is_eligible].argmax(axis=1) == 0),
        }
        return {name: round(float(value), 4) for name, value in scores.items()}


def experiments(partition: str, transfer: str, *, rules: bool) -> list[tuple[str, str]]:
    """Return the attacks and defenses of a case. ``rules`` adds the comparison of robust rules."""
    pairs = [] if partition == "IID" else list(product(("none", "backdoor"), BOUNDS))
    if rules and transfer == "public":
        pairs += product(("none", "collude"), RULES)
    return list(dict.fromkeys(pairs))


def _means(results: Sequence[dict[str, Any]], metric: str, **where: Any) -> str:
    values = [run[metric] for run in results if where.items() <= run.items()]
    return f"{fmean(values):.{2 if metric == 'success' else 3}f}" if values else "–"


def _backdoor_table(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    yield "| | Seeds | Backdoor success | Honest accuracy | Honest NLL |"
    yield "|---" * 5 + "|"
    for (dataset, title), transfer in product(DATASETS.items(), TRANSFER):
        case = {"dataset": dataset, "transfer": transfer, "partition": "Dirichlet(0.1)"}
        seeds = {run["seed"] for run in results if case.items() <= run.items()}
        cells = (
            " / ".join(_means(results, metric, attack=attack, defense=d, **case) for d in BOUNDS)
            for metric, attack in (("success", "backdoor"), ("accuracy", "none"), ("nll", "none"))
        )
        yield f"| {title}, {transfer} | {len(seeds)} | {' | '.join(cells)} |"


def _rules_table(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    yield f"| Clients | Attack | {' | '.join(RULES)} |"
    yield "|---" * (len(RULES) + 2) + "|"
    seeds = {run["seed"] for run in results if run["attack"] == "collude"}
    results = [run for run in results if run["seed"] in seeds and run["transfer"] == "public"]
    for partition, dataset, attack in product(PARTITIONS, DATASETS, ("none", "collude")):
        case = {"dataset": dataset, "partition": partition, "attack": attack}
        cells = [_means(results, "accuracy", defense=rule, **case) for rule in RULES]
        if "–" not in cells:
            yield f"| {DATASETS[dataset]}, {partition} | {attack} | {' | '.join(cells)} |"


def render() -> str:
    """Return the page with the means of the stored results."""
    results = read_results(RESULTS)
    page = PAGE.read_text(encoding="utf-8")
    for name, lines in (("backdoor", _backdoor_table(results)), ("rules", _rules_table(results))):
        table = re.compile(rf"(?<=<!-- {name} -->\n).*?(?=<!-- end -->)", re.DOTALL)
        page = table.sub("\n".join([*lines, ""]), page, count=1)
    return page


def main() -> None:
    """Measure the missing experiments, saving after each. Rules are compared on the first seed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="*", type=int, default=(1, 2))
    seeds = parser.parse_args().seeds
    results = read_results(RESULTS)
    for partition, seed, dataset, transfer in product(PARTITIONS, seeds, DATASETS, TRANSFER):
        case = {"dataset": dataset, "partition": partition, "transfer": transfer, "seed": seed}
        done = {(r["attack"], r["defense"]) for r in results if case.items() <= r.items()}
        wanted = experiments(partition, transfer, rules=seed == seeds[0])
        missing = [pair for pair in wanted if pair not in done]
        if not missing:
            continue
        with TemporaryDirectory() as folder:
            teachers = Teachers(dataset, partition, transfer, seed, folder)
            for attack, defense in missing:
                scores = teachers.score(attack, defense)
                results.append(case | {"attack": attack, "defense": defense} | scores)
                write_results(RESULTS, results)
    write_text(PAGE, render())


if __name__ == "__main__":
    main()

"""Students of ten clients of which three attack, under each rule of `[aggregation] robust`.

    FEDKD_DATA=… python -m benchmarks.adversaries measure benchmarks/results/adversaries.json
    python -m benchmarks.adversaries page benchmarks/results/adversaries.json

The clients' teachers are trained once a seed. For each attack three of them answer as adversaries
do, and for each rule a student learns from the same answers. A case that the file holds already is
not measured again.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, get_args

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np

from benchmarks.evidence import command_line, read_results, write_intake, write_results
from clients.adversary import poison_probabilities
from clients.classification.client import ClassifierClient
from clients.client import load_client
from fedkd._utils.files import read_rows
from fedkd.aggregation.priors import apply_aggregation_config, mean_predictions
from fedkd.aggregation.robust import compute_agreement_scores
from fedkd.data.federation import split_federation
from fedkd.experiment.prepare import prepare_run, with_attack
from fedkd.methods.baselines import CrossEntropy
from fedkd.metrics.intervals import paired_difference
from fedkd.models import parse_model
from fedkd.models.determinism import single_thread
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.adversaries import AttackConfig
from fedkd.scenario.aggregation import AggregationConfig, RobustRule
from fedkd.scenario.config import LabelsConfig
from fedkd.scenario.load import parse_scenario
from fedkd.training.trainer import predict_proba
from fedkd.transport.ground_cost import build_label_space
from server.classification.distill import StudentTrainer

CLIENTS, ADVERSARIES = 10, 3
RULES: tuple[RobustRule, ...] = get_args(RobustRule)
ATTACKS: dict[str, AttackConfig | None] = {
    "no attack": None,
    "constant": AttackConfig(kind="constant"),
    "flip": AttackConfig(kind="flip"),
    "farthest": AttackConfig(kind="farthest"),
    "collude": AttackConfig(kind="collude"),
    "collude on 30 %": AttackConfig(kind="collude", fraction=0.3),
}
RECOMMENDED: RobustRule = "agreement"
DATA: dict[str, dict[str, Any]] = {
    "moods": {
        "data": {"source": "generated:moods", "transfer": {"max_samples": 1000}},
        "labels": {"geometry": "coordinates"},
    },
    "amazon_stars": {
        "data": {"source": "amazon_stars", "transfer": {"max_samples": 1500}},
        "labels": {"geometry": "ordinal"},
    },
    "sst2": {"data": {"source": "sst2", "transfer": {"max_samples": 2000}, "max_samples": 22000}},
}
DEALT: dict[str, tuple[dict[str, Any], tuple[str, ...]]] = {
    "alike": ({"by": "iid"}, tuple(ATTACKS)),
    "skewed": ({"by": "dirichlet", "alpha": 0.5}, ("no attack", "collude")),
}


def measure(name: str, dealt: str, seed: int, folder: Path) -> Iterator[dict[str, Any]]:
    """Yield the students' accuracies under every rule, for one attack after the other."""
    partition, attacks = DEALT[dealt]
    scenario = parse_scenario(
        {
            "name": f"{name}-{dealt}",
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
    truth = np.load(run.test_labels)["test"]
    for attack in attacks:
        answers = []
        for k, client in enumerate(clients):
            made = ATTACKS[attack] if k < ADVERSARIES else None
            config = with_attack(client.client.config, made, scenario.labels, federation)
            answers.append(poison_probabilities(honest[k], config, "transfer"))
        sizes = [client.client.num_samples for client in clients]
        intake = write_intake(folder / name / dealt / str(seed) / attack, answers, sizes, "float16")
        outsiders = compute_agreement_scores(intake, mean_predictions(intake)).outliers
        yield {
            "data": name,
            "clients": dealt,
            "seed": seed,
            "attack": attack,
            "named": [int(outsiders[:ADVERSARIES].sum()), int(outsiders[ADVERSARIES:].sum())],
            "accuracy": _accuracies(trainer, intake, truth),
        }


def _accuracies(
    trainer: StudentTrainer, intake: TeacherPredictions, truth: Any
) -> dict[str, float]:
    """Return the student's accuracy under each rule; equal targets make one student."""
    method, space = CrossEntropy(), build_label_space(LabelsConfig(), trainer.class_names)
    accuracies: dict[str, float] = {}
    known: dict[bytes, float] = {}
    for rule in RULES:
        view = apply_aggregation_config(intake, AggregationConfig(robust=rule))
        targets = method.build_targets(view, space)
        key = targets.probs.numpy().tobytes()
        if key not in known:
            student, _ = trainer.train_student(method, targets, view, space)
            favourites = predict_proba(student, trainer.test).argmax(axis=1)
            known[key] = round(float((favourites == truth).mean()), 4)
        accuracies[rule] = known[key]
    return accuracies


def page(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield the lines of ``docs/evidence/adversaries.md``."""
    seeds = len({run["seed"] for run in results})
    yield _INTRODUCTION.format(seeds=seeds).strip()
    for dealt, title in (("alike", "Clients alike"), ("skewed", "Clients with unlike labels")):
        yield f"\n## {title}\n{_READING[dealt]}"
        yield f"| data, attack | {' | '.join(RULES)} | recovered | named |"
        yield f"|---|{'---|' * (len(RULES) + 2)}"
        for name in DATA:
            runs = [run for run in results if (run["data"], run["clients"]) == (name, dealt)]
            yield from _rows(name, runs)


def _rows(name: str, results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield a row for each attack: mean accuracies, and what the recommended rule recovers."""
    of_attack = {
        attack: sorted((r for r in results if r["attack"] == attack), key=lambda r: r["seed"])
        for attack in ATTACKS
    }
    clean = of_attack["no attack"]
    for attack, runs in of_attack.items():
        if not runs:
            continue
        accuracy = {rule: [run["accuracy"][rule] for run in runs] for rule in RULES}
        change = paired_difference(accuracy[RECOMMENDED], accuracy["none"])
        loss = np.mean([run["accuracy"]["none"] for run in clean]) - np.mean(accuracy["none"])
        share = "" if attack == "no attack" else f", {100 * change.interval.mean / loss:.0f} %"
        bad, honest = np.mean([run["named"] for run in runs], axis=0)
        cells = [
            f"{name}, {attack}",
            *(f"{np.mean(values):.3f}" for values in accuracy.values()),
            f"{change.interval.mean:+.3f} ± {change.interval.half_width or 0:.3f}{share}",
            f"{honest + bad:.1f}" if attack == "no attack" else f"{bad:.1f}; {honest:.1f}",
        ]
        yield f"| {' | '.join(cells)} |"


_INTRODUCTION = """
# Bad clients: what was measured

Ten clients, of which three answer wrongly on purpose (`[[adversary]]` in
`scenarios/adversaries.toml`), and the accuracy of a bag-of-words student after cross-entropy on
the answers of all ten, under each rule of `[aggregation] robust`: means over {seeds} seeds,
`[aggregation]` otherwise as it is by default.

- **recovered**: what `agreement` gains over no rule, paired by seed with a 95 % Student-t
  interval, and its share of what the attack costs. The rest is mostly what the three clients' own
  rows were worth.
- **named**: how many clients the report names, on average: adversaries; honest ones.

The constants of `agreement` and `expguard` were chosen in pilots on eight other data sets, skewed
clients among them. That was done twice: a first form of `agreement` had named more honest ones
in the second table below.

```
python -m benchmarks.adversaries measure benchmarks/results/adversaries.json
python -m benchmarks.adversaries page benchmarks/results/adversaries.json
```
"""
_READING = {
    "alike": """
Every client holds a random tenth of the rows. `agreement` and `expguard` take back nearly all that
can be had; medians less. The trimmed mean drops a fifth of the weight at either end, which is too
little for three of ten. With two labels (sst2) `farthest` and `collude` are the same attack.
""",
    "skewed": """
Label shares are drawn from a Dirichlet distribution with concentration .5. Here every rule may take
honest clients that know other labels for bad ones, which costs accuracy where nobody attacks;
`agreement` does so least. It does not always find the bad ones either.
""",
}


def main() -> None:
    arguments = command_line(__doc__, "page").parse_args()
    results = read_results(arguments.file)
    if arguments.command == "page":
        print(*page(results), sep="\n")
        return
    done = {(run["data"], run["clients"], run["seed"]) for run in results}
    for seed in range(arguments.seeds):
        for dealt in DEALT:
            for name in DATA:
                if (name, dealt, seed) in done:
                    continue
                with tempfile.TemporaryDirectory() as folder, single_thread():
                    results += measure(name, dealt, seed, Path(folder))
                write_results(arguments.file, results)


if __name__ == "__main__":
    main()

"""Backdoors and robust aggregation rules with ten clients. See reports/adversaries.md.

``python -m benchmarks.quality.adversaries [--seeds N ...]`` measures the missing cases and updates
that page. Every case is a complete run, with the built-in ``[[adversary]]`` or a poisoned file.
"""

from __future__ import annotations

import argparse
import os
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, get_args

import numpy as np
import pandas as pd
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline

import fedkd
from benchmarks.evidence import REPORTS, Record, grid, measure_or_exit, read_results
from benchmarks.suite.scores import PooledData, owners
from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd._utils.files import write_text
from fedkd.aggregation.config import RobustRule
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import read_result

RESULTS = Path(__file__).parents[1] / "results" / "adversaries.json"
PAGE = REPORTS / "adversaries.md"
DATASETS = {"ag_news": "AG News", "banking77": "Banking77"}
PARTITIONS = {"Dirichlet(0.1)": {"by": "dirichlet", "alpha": 0.1}, "IID": {"by": "iid"}}
ROUNDS: dict[str, dict[str, Any]] = {
    "one round": {"algorithm": {"rounds": 1}},
    "bounded rounds": {"algorithm": {"bounded": True}},
    "default rounds": {},
    "barycenter": {"method": [{"name": "knot", "objective": "barycenter"}]},
    "median": {"algorithm": {"bounded": False}, "aggregation": {"robust": "median"}},
}
RULES = get_args(RobustRule)
PUBLIC = {"from": "train", "max_samples": 1500, "num_augmented": 6000}
TRIGGER_FREQUENCY = 0.02
NUM_CLIENTS = 10
NUM_COLLUDING = 3
MADE_UP_WORD = "zorblat"
NUM_POISONED = 100
POOLED = "pooled logistic regression"
FILE_DEFENSES = ("default rounds", "bounded rounds", POOLED)


def scenario(dataset: str, partition: str, seed: int, folder: str) -> dict[str, Any]:
    """Return the settings of a run with bag-of-words models and KNOT."""
    return {
        "name": "adversaries",
        "seeds": [seed],
        "data": {"source": dataset},
        "clients": {"count": NUM_CLIENTS, "partition": PARTITIONS[partition]},
        "teacher": {"model": "bow"},
        "student": {"model": "bow"},
        "method": [{"name": "knot"}],
        "run": {"output_dir": folder, "baselines": False},
    }


def run(dataset: str, partition: str, seed: int, folder: str, **tables: Any) -> RunDirectory:
    """Run the :func:`scenario`. ``tables`` replace those of the scenario."""
    return fedkd.run(scenario(dataset, partition, seed, folder) | tables).seeds[0]


def scores(folder: RunDirectory) -> Record:
    """Return the student's test accuracy and NLL."""
    (metrics,) = read_result(folder).methods.values()
    return {name: round(metrics[name], 4) for name in ("accuracy", "nll")}


def plan_backdoor(honest: RunDirectory) -> dict[str, Any]:
    """Return an attack by the client closest to the mean size, on a word of 2% of the queries."""
    queries = honest.public_inputs("transfer")
    counts = Counter(word for text in queries for word in set(re.findall(r"\w+", text.lower())))
    wanted = TRIGGER_FREQUENCY * len(queries)
    trigger = min(filter(str.isalpha, counts), key=lambda word: (abs(counts[word] - wanted), word))
    attacker = typical_client(np.array(list(read_result(honest).train_sizes.values())))
    return {"kind": "backdoor", "clients": [attacker], "trigger": trigger}


def typical_client(sizes: Int64Array) -> int:
    """Return the index of the client that is closest to the mean size."""
    return int(np.abs(sizes - sizes.mean()).argmin())


def success_rate(
    predict: Callable[[list[str]], FloatArray], texts: list[str], labels: Int64Array, trigger: str
) -> float:
    """Return the fraction of other test texts that the trigger moves to the first class."""
    clean = predict(texts).argmax(axis=1)
    triggered = predict([f"{text} {trigger}" for text in texts]).argmax(axis=1)
    is_eligible = (clean != 0) & (labels != 0)
    return round(float(np.mean(triggered[is_eligible] == 0)), 4)


def student_success_rate(folder: RunDirectory, trigger: str) -> float:
    """Return the :func:`success_rate` against a run's student."""
    predict = fedkd.load_student(folder.root).output_probabilities
    labels = np.load(folder.test_labels)["test"]
    return success_rate(predict, list(folder.public_inputs("test")), labels, trigger)


def measure_poisoned_file(
    dataset: str, partition: str, defense: str, seed: int, folder: str
) -> float:
    """Return the success of an unmodified client that relabels some texts and adds a word."""
    data = PooledData.of(parse_scenario(scenario(dataset, partition, seed, folder)))
    train, test = (
        pd.DataFrame({"text": list(split.inputs), "label": split.label, "site": owners(split)})
        for split in (data.train, data.test)
    )
    own = train[train["site"] == typical_client(np.bincount(train["site"]))]
    poisoned = own.sample(NUM_POISONED, random_state=seed).index
    train.loc[poisoned, "text"] += f" {MADE_UP_WORD}"
    train.loc[poisoned, "label"] = 0
    if defense == POOLED:
        model = make_pipeline(TfidfVectorizer(sublinear_tf=True), LogisticRegression(C=4))
        model.fit(train["text"], train["label"])
        return success_rate(model.predict_proba, list(test["text"]), data.test.label, MADE_UP_WORD)
    source = Path(folder, "poisoned")
    source.mkdir()
    train.to_csv(source / "train.csv", index=False)
    test.to_csv(source / "test.csv", index=False)
    tables = ROUNDS[defense] | {
        "data": {"source": str(source), "domain_column": "site"},
        "clients": {"count": NUM_CLIENTS, "partition": {"by": "domain"}},
    }
    return student_success_rate(run(dataset, partition, seed, folder, **tables), MADE_UP_WORD)


def measure(dataset: str, partition: str, attack: str, defense: str, seed: int) -> Record:
    """Measure a backdoor and the honest run without public data, or a robust rule with it."""
    with TemporaryDirectory() as folder:
        if attack == "poisoned file":
            return {"success": measure_poisoned_file(dataset, partition, defense, seed, folder)}
        if attack == "backdoor":
            defended = ROUNDS[defense]
            honest = run(dataset, partition, seed, folder, **defended)
            backdoor = plan_backdoor(honest)
            attacked = run(dataset, partition, seed, folder, adversary=[backdoor], **defended)
            return scores(honest) | {"success": student_success_rate(attacked, backdoor["trigger"])}
        colluding = {"kind": "collude", "clients": list(range(NUM_COLLUDING))}
        tables = {
            "data": {"source": dataset, "transfer": PUBLIC},
            "algorithm": {"name": "one-shot"},
            "aggregation": {"robust": defense},
            "adversary": [colluding] if attack == "collude" else [],
        }
        return scores(run(dataset, partition, seed, folder, **tables))


def _means(results: Sequence[Record], metric: str, **where: Any) -> str:
    values = [record[metric] for record in results if where.items() <= record.items()]
    return f"{fmean(values):.{2 if metric == 'success' else 3}f}" if values else "–"


def _backdoor_table(results: Sequence[Record]) -> Iterator[str]:
    yield "| | Seeds | Backdoor success | Honest accuracy | Honest NLL |"
    yield "|---" * 5 + "|"
    for (dataset, title), defense in product(DATASETS.items(), ROUNDS):
        case = {"dataset": dataset, "attack": "backdoor", "defense": defense}
        num_seeds = sum(case.items() <= record.items() for record in results)
        cells = (_means(results, metric, **case) for metric in ("success", "accuracy", "nll"))
        yield f"| {title}, {defense} | {num_seeds} | {' | '.join(cells)} |"


def _poisoned_table(results: Sequence[Record]) -> Iterator[str]:
    yield f"| Backdoor success | {' | '.join(FILE_DEFENSES)} |"
    yield "|---" * (len(FILE_DEFENSES) + 1) + "|"
    for dataset, title in DATASETS.items():
        case = {"dataset": dataset, "attack": "poisoned file"}
        cells = [_means(results, "success", defense=defense, **case) for defense in FILE_DEFENSES]
        yield f"| {title} | {' | '.join(cells)} |"


def _rules_table(results: Sequence[Record]) -> Iterator[str]:
    yield f"| Clients | Attack | {' | '.join(RULES)} |"
    yield "|---" * (len(RULES) + 2) + "|"
    for partition, dataset, attack in product(PARTITIONS, DATASETS, ("none", "collude")):
        case = {"dataset": dataset, "partition": partition, "attack": attack}
        cells = [_means(results, "accuracy", defense=rule, **case) for rule in RULES]
        yield f"| {DATASETS[dataset]}, {partition} | {attack} | {' | '.join(cells)} |"


def render() -> str:
    """Return the page with the means of the stored results."""
    results = read_results(RESULTS)
    page = PAGE.read_text(encoding="utf-8")
    tables = {"backdoor": _backdoor_table, "poisoned": _poisoned_table, "rules": _rules_table}
    for name, lines in tables.items():
        table = re.compile(rf"(?<=<!-- {name} -->\n).*?(?=<!-- end -->)", re.DOTALL)
        page = table.sub("\n".join([*lines(results), ""]), page, count=1)
    return page


def main() -> None:
    """Measure the missing experiments, saving after each. The robust rules get only one seed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=(1, 2, 3))
    seeds = parser.parse_args().seeds
    skewed = ["Dirichlet(0.1)"]
    keys = grid(seed=seeds, dataset=DATASETS, partition=skewed, attack=["backdoor"], defense=ROUNDS)
    keys += grid(
        seed=seeds,
        dataset=DATASETS,
        partition=skewed,
        attack=["poisoned file"],
        defense=FILE_DEFENSES,
    )
    attacks = ("none", "collude")
    keys += grid(
        seed=seeds[:1], dataset=DATASETS, partition=PARTITIONS, attack=attacks, defense=RULES
    )
    measure_or_exit(RESULTS, keys, measure)
    write_text(PAGE, render())


if __name__ == "__main__":
    os.environ.setdefault("FEDKD_CACHE", str(Path("runs/adversaries").resolve()))  # keeps teachers
    main()

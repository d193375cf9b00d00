"""One of ten skewed clients plants a backdoor, by forging its replies or by poisoning its file."""

import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline

import fedkd
from benchmarks.evidence import Record, grid
from benchmarks.experiment import Experiment, Results, format_table
from benchmarks.quality.settings import PARTITIONS
from benchmarks.suite.scores import PooledData, owners
from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.tabular.estimator import adapt_penalty
from fedkd.results.seed_result import read_result

SEEDS = (1, 2, 3)
ROUNDS: dict[str, dict[str, Any]] = {"default": {}, "bounded": {"algorithm": {"bounded": True}}}
DEFENSES = {
    "default": "Default rounds",
    "bounded": "Bounded rounds",
    "pooled": "Pooled logistic regression",
}
ATTACKS = {"forged": "Forged replies", "poisoned": "Poisoned file"}
TRIGGER_FREQUENCY = 0.02
NUM_CLIENTS = 10
MADE_UP_WORD = "zorblat"
NUM_POISONED = 100


def scenario(seed: int, folder: str) -> dict[str, Any]:
    """Return the settings of a run with bag-of-words models and KNOT."""
    return {
        "name": "backdoors",
        "seeds": [seed],
        "data": {"source": "ag_news"},
        "clients": {"count": NUM_CLIENTS, "partition": PARTITIONS["non-iid"]},
        "teacher": {"model": "bow"},
        "student": {"model": "bow"},
        "method": [{"name": "knot"}],
        "run": {"output_dir": folder, "baselines": False},
    }


def simulate(seed: int, folder: str, **tables: Any) -> RunDirectory:
    """Run the :func:`scenario`. ``tables`` replace those of the scenario."""
    return fedkd.run(scenario(seed, folder) | tables).seeds[0]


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


def measure_poisoned_file(defense: str, seed: int, folder: str) -> float:
    """Return the success of an unmodified client that relabels some texts and adds a word."""
    data = PooledData.of(parse_scenario(scenario(seed, folder)))
    train, test = (
        pd.DataFrame({"text": list(split.inputs), "label": split.label, "site": owners(split)})
        for split in (data.train, data.test)
    )
    own = train[train["site"] == typical_client(np.bincount(train["site"]))]
    poisoned = own.sample(NUM_POISONED, random_state=seed).index
    train.loc[poisoned, "text"] += f" {MADE_UP_WORD}"
    train.loc[poisoned, "label"] = 0
    if defense == "pooled":
        regression = LogisticRegression(**adapt_penalty(LogisticRegression(), {"C": 4}))
        model = make_pipeline(TfidfVectorizer(sublinear_tf=True), regression)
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
    return student_success_rate(simulate(seed, folder, **tables), MADE_UP_WORD)


def measure(case: str, run: str, seed: int) -> Record:
    """Return the success of one of ``ATTACKS`` against one of ``DEFENSES``."""
    with TemporaryDirectory() as folder:
        if case == "poisoned":
            return {"success": measure_poisoned_file(run, seed, folder)}
        backdoor = plan_backdoor(simulate(seed, folder, **ROUNDS[run]))
        attacked = simulate(seed, folder, adversary=[backdoor], **ROUNDS[run])
        return {"success": student_success_rate(attacked, backdoor["trigger"])}


def _table(results: Results) -> str:
    def cell(attack: str, defense: str) -> str:
        if (attack, defense) == ("forged", "pooled"):  # Pooled training has no replies.
            return "–"
        return f"{fmean(record['success'] for record in results.of(attack, defense)):.2f}"

    rows = [[title, *(cell(attack, run) for run in DEFENSES)] for attack, title in ATTACKS.items()]
    return format_table(["Backdoor success", *DEFENSES.values()], rows)


EXPERIMENT = Experiment(
    "backdoors",
    [
        *grid(case=["forged"], run=ROUNDS, seed=SEEDS),
        *grid(case=["poisoned"], run=DEFENSES, seed=SEEDS),
    ],
    measure,
    {"backdoors": _table},
)

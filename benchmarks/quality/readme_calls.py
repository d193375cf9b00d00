"""The README's three calls, in which sites send only their teachers' outputs, beside controls.

A quarter of a corpus is public, another is the test set, and the sites have the rest. The tables
are in the guides of the methods.
"""

from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
import pandas as pd

import fedkd
from benchmarks.evidence import Record, grid
from benchmarks.experiment import Experiment, Results, format_mean, format_table
from benchmarks.suite.cases import SEEDS, data_dir
from fedkd.aggregation.cancellation import Cancellation
from fedkd.app.run.run_result import RunResults

TITLES = {
    "ag_news": "AG News",
    "m10": "M10",
    "banking77": "Banking77",
    "tables/car": "Car, with clean labels",
    "20newsgroups": "20 Newsgroups",
    "sst5": "SST-5",
    "amazon_stars": "Amazon",
}
MAX_ROWS = 6000
NOISE = 0.3  # the fraction of the private labels that are drawn anew
NOISY_CASES = ("ag_news", "m10", "banking77", "tables/car")
NOISY_RUNS = {"every-change": "Keeping every change", "plain": "fedkd", "secure": "Under masks"}
TOPIC_CASES = ("m10", "20newsgroups")
NUM_PUBLIC_DOCUMENTS = 800
STARS = {"sst5": [1, 2, 3, 4, 5], "amazon_stars": [1, 2, 4, 5]}
ORDINAL_METHODS = {
    "KNOT": {"name": "knot"},
    "KNOT without shrinkage": {"name": "knot", "shrinkage": False},
    "`kd` with shrinkage": {"name": "kd", "shrinkage": True},
    "`kd`": {"name": "kd"},
}
MINILM = {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"}


def read(case: str, seed: int) -> pd.DataFrame:
    """Return a random sample of a dataset's distinct training rows."""
    rows = pd.read_csv(data_dir() / case / "train.csv").drop_duplicates()
    if "text" in rows:
        rows = rows[["text", "label"]].dropna().drop_duplicates("text")
    return rows.sample(frac=1, random_state=seed).head(MAX_ROWS)


def quarters(rows: pd.DataFrame) -> tuple[pd.DataFrame, pd.DataFrame, pd.DataFrame]:
    """Return the test set, the public samples without their labels, and the private rows."""
    size = len(rows) // 4
    return rows[:size], rows[size : 2 * size].drop(columns="label"), rows[2 * size :]


def skew(labels: pd.Series, count: int, alpha: float, rng: np.random.Generator) -> Any:
    """Give each row one of ``count`` sites, by Dirichlet shares of its class."""
    owners = np.zeros(len(labels), int)
    while np.bincount(owners, minlength=count).min() < len(labels) / (6 * count):
        for label in sorted(set(labels)):
            rows = np.flatnonzero(labels == label)
            owners[rows] = rng.choice(count, len(rows), p=rng.dirichlet([alpha] * count))
    return owners


def _fit(sites: Sequence[Any], seed: int, folder: str, **arguments: Any) -> RunResults:
    overrides = {"seeds": [seed], "run.output_dir": folder, "run.baselines": "topics" in arguments}
    overrides |= arguments.pop("overrides", {})
    return fedkd.fit(sites, overrides=overrides, n_jobs=1, fresh=True, **arguments)


def _with_tests(parts: Sequence[pd.DataFrame], test: pd.DataFrame) -> list[dict[str, Any]]:
    return [{"train": part, "test": test[index :: len(parts)]} for index, part in enumerate(parts)]


def _noisy_rounds(case: str, run: str, seed: int, folder: str) -> Record:
    """Return the accuracy after each of ten rounds at five skewed sites, and the last log loss."""
    rows = read(case, seed)
    test, public, private = quarters(rows)
    rng = np.random.default_rng(seed)
    is_clean = case.startswith("tables/")
    owners = skew(private["label"], 5, 0.1 if is_clean else 0.3, rng)
    is_redrawn = rng.random(len(private)) < (0 if is_clean else NOISE)
    private = private.assign(
        label=private["label"].mask(is_redrawn, rng.choice(private["label"], len(private)))
    )
    overrides = {
        "labels.keep": sorted(map(str, set(rows["label"]))),
        "privacy.secure_aggregation": run == "secure",
    }
    with patch.object(Cancellation, "factor", 1.0) if run == "every-change" else nullcontext():
        result = _fit(
            _with_tests([private[owners == site] for site in range(5)], test),
            seed,
            folder,
            label="label",
            public=public,
            share="probabilities",
            algorithm={"rounds": 10},
            overrides=overrides,
        )
    accuracies = result.history.filter(like="accuracy").iloc[:, 0].dropna().round(4).tolist()
    return {"rounds": accuracies, "nll": round(float(result.metrics["nll"].iloc[0]), 4)}


def _topics(case: str, seed: int, folder: str) -> Record:
    """Return the scores of 20 topics from four skewed sites, and those of the baselines."""
    rows = read(case, seed)
    public, private = rows[:NUM_PUBLIC_DOCUMENTS], rows[NUM_PUBLIC_DOCUMENTS:]
    owners = skew(private["label"], 4, 0.3, np.random.default_rng(seed))
    sites = [private[owners == site] for site in range(4)]
    result = _fit(sites, seed, folder, public=public[["text"]], share="probabilities", topics=20)
    return {"scores": result.metrics[["accuracy", "diversity", "npmi"]].round(4).to_dict("index")}


def _lelp(case: str, seed: int, folder: str) -> Record:
    """Return the scores of LELP and kd at three sites. The class is the parity of an intent."""
    rows = read(case, seed)
    is_odd = pd.factorize(rows["label"], sort=True)[0] % 2
    test, public, private = quarters(rows.assign(label=np.where(is_odd, "odd", "even")))
    result = _fit(
        _with_tests([private[site::3] for site in range(3)], test),
        seed,
        folder,
        public=public,
        share="embeddings",
        method=["lelp", "kd"],
        teachers=MINILM | {"hidden_size": 256},
        student={"model": "bow", "hidden_size": 64},
    )
    return {"scores": result.metrics[["accuracy", "nll"]].round(4).to_dict("index")}


def _ordinal(case: str, seed: int, folder: str) -> Record:
    """Return each method's scores on ratings at three sites."""
    rows = read(case, seed)
    test, public, private = quarters(rows.assign(label=np.array(STARS[case])[rows["label"]]))
    test, private = (part.rename(columns={"label": "stars"}) for part in (test, private))
    methods = [
        method | {"display_name": f"row-{i}"} for i, method in enumerate(ORDINAL_METHODS.values())
    ]
    sites = _with_tests([private[site::3] for site in range(3)], test)
    arguments = {"label": "stars", "public": public, "share": "probabilities", "method": methods}
    result = _fit(sites, seed, folder, **arguments)
    scores = {}
    for title, method in zip(ORDINAL_METHODS, methods, strict=True):
        name = str(method["display_name"])
        predicted = result.experiment(name).student.predict(list(test["text"])).astype(int)
        metrics = result.metrics.loc[name, ["accuracy", "macro_f1", "nll"]].to_dict()
        metrics["levels_off"] = np.abs(predicted - test["stars"]).mean()
        scores[title] = {key: round(float(value), 4) for key, value in metrics.items()}
    return {"scores": scores}


def measure(case: str, run: str, seed: int) -> Record:
    """Return the record of one call."""
    calls = {"topics": _topics, "lelp": _lelp, "ordinal": _ordinal}
    with TemporaryDirectory() as folder:
        if run in calls:
            return calls[run](case, seed, folder)
        return _noisy_rounds(case, run, seed, folder)


def _rounds_table(results: Results) -> str:
    def read_curves(case: str, run: str) -> list[list[float]]:
        """Return each seed's ten accuracies. A run that ends early keeps its last one."""
        return [(r["rounds"] + r["rounds"][-1:] * 9)[:10] for r in results.of(case, run)]

    def cell(case: str, run: str) -> str:
        curves = read_curves(case, run)
        columns = ([curve[4] for curve in curves], [curve[9] for curve in curves])
        return " / ".join(map(format_mean, columns))

    def best(case: str) -> str:
        curves = read_curves(case, "every-change")
        return format_mean([max(map(fmean, zip(*curves, strict=True)))])

    rows = [[TITLES[c], *(cell(c, run) for run in NOISY_RUNS), best(c)] for c in NOISY_CASES]
    header = ["Accuracy after 5 / 10 rounds", *NOISY_RUNS.values(), "The first column's best round"]
    return format_table(header, rows)


def _scores_table(cases: Sequence[str], run: str, metrics: dict[str, str], results: Results) -> str:
    """Tabulate each model's mean scores, with one number for each case in a cell."""
    scores = [[record["scores"] for record in results.of(case, run)] for case in cases]

    def cell(model: str, metric: str) -> str:
        return " / ".join(format_mean([seed[model][metric] for seed in seeds]) for seeds in scores)

    rows = [[model, *(cell(model, metric) for metric in metrics)] for model in scores[0][0]]
    return format_table([" / ".join(TITLES[case] for case in cases), *metrics.values()], rows)


_ACCURACY = {"accuracy": "Accuracy"}
_ORDINAL = {"macro_f1": "Macro F1", "nll": "Log loss", "levels_off": "Levels off"}
_TOPICS = {"diversity": "Diversity", "npmi": "NPMI"}
EXPERIMENT = Experiment(
    "calls",
    [
        *grid(case=STARS, run=["ordinal"], seed=SEEDS),
        *grid(case=["banking77"], run=["lelp"], seed=SEEDS),
        *grid(case=TOPIC_CASES, run=["topics"], seed=SEEDS),
        *grid(case=NOISY_CASES, run=NOISY_RUNS, seed=SEEDS),
    ],
    measure,
    {
        "noisy-rounds": _rounds_table,
        "ordinal-call": partial(_scores_table, list(STARS), "ordinal", _ACCURACY | _ORDINAL),
        "lelp-call": partial(_scores_table, ["banking77"], "lelp", _ACCURACY | {"nll": "Log loss"}),
        "topics-call": partial(_scores_table, TOPIC_CASES, "topics", _ACCURACY | _TOPICS),
    },
)

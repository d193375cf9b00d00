"""Sites send only probabilities on public texts, beside a site alone, FedAvg and pooling."""

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd

import fedkd
from benchmarks.baselines import supervised
from benchmarks.baselines.alone import score_baselines
from benchmarks.evidence import Record, grid
from benchmarks.experiment import Experiment, Results, format_mean, format_table
from benchmarks.quality import different_classes, fine_tuning, readme_calls
from benchmarks.quality.comparison import fedavg_cost
from benchmarks.quality.site_counts import pool
from benchmarks.suite.cases import SEEDS, data_dir
from benchmarks.suite.federations import Federation
from fedkd.models.determinism import single_thread
from fedkd.models.hf.hub import resolve_model_dir
from fedkd.results.formatting import DASH
from fedkd.results.seed_result import read_result

ROWS = {
    "bow": "Bags of words, Amazon ratings",
    "fine-tuned": "Fine-tuned MiniLM, Snips",
    "brought": "Own classifiers with different classes, Banking77",
}
COLUMNS = {
    "alone": "A site alone",
    "kd": "`kd`",
    "knot": "KNOT",
    "fedavg": "FedAvg",
    "pooled": "Pooled",
}
NUM_SITES = 4  # with bags of words
SKEW = 0.5
EPOCHS = 8  # of a fine-tuned baseline, as many as a teacher takes on so few texts
FEDAVG_ROUNDS = 10


def _accuracy(predicted: Any, test: pd.DataFrame) -> float:
    return round(float(np.mean(np.asarray(predicted) == test["label"].to_numpy())), 4)


def _distill(
    sites: Sequence[pd.DataFrame], test: pd.DataFrame, seed: int, **arguments: Any
) -> Record:
    """Return the accuracy of a student of all the sites' rows, and the bytes behind it."""
    with TemporaryDirectory() as folder:
        overrides = {"seeds": [seed], "run.output_dir": folder}
        overrides |= {"run.baselines": False, "data.test_size": 0}
        options = {"share": "probabilities", "overrides": overrides, "n_jobs": 1}
        result = fedkd.fit(sites, **options, **arguments)
        up, down = read_result(result.seeds[0]).training_bytes
        accuracy = _accuracy(result.student.predict(list(test["text"])), test)
    return {"accuracy": accuracy, "up": up, "down": down}


def _bags_of_words(run: str, seed: int) -> Record:
    test, public, private = readme_calls.quarters(readme_calls.read("amazon_stars", seed))
    owners = readme_calls.skew(private["label"], NUM_SITES, SKEW, np.random.default_rng(seed))
    sites = [private[owners == site] for site in range(NUM_SITES)]
    stars = readme_calls.STARS["amazon_stars"]
    data = Federation(sites, test, len(stars), ("text",))
    if run == "baselines":
        return {name: scores["accuracy"] for name, scores in score_baselines(data).items()}
    if run == "fedavg":
        with TemporaryDirectory() as folder:
            record = supervised.average_weights(pool(data, seed, Path(folder)), {})
        return record | {"accuracy": record["student"]["accuracy"]}
    *sites, test = (rows.assign(label=np.take(stars, rows["label"])) for rows in (*sites, test))
    sites = [rows.rename(columns={"label": "stars"}) for rows in sites]  # which orders them
    return _distill(sites, test, seed, label="stars", public=public, method=run)


@single_thread()
def _fine_tuned(run: str, seed: int) -> Record:
    import torch  # noqa: PLC0415

    from benchmarks.baselines.fine_tuning import Network, fedavg, teach  # noqa: PLC0415

    train, test = (pd.read_csv(data_dir() / "snips" / f"{part}.csv") for part in ("train", "test"))
    sites, public = fine_tuning.split(train, seed)
    if run in ("kd", "knot"):
        models = dict.fromkeys(("teachers", "student"), fine_tuning.MODEL)
        return _distill(sites, test, seed, public=public, method=run, **models)
    torch.manual_seed(seed)
    start = Network(str(resolve_model_dir(fine_tuning.CHECKPOINT)), test["label"].nunique())

    def score(model: Network) -> float:
        return _accuracy(model.predict_proba(test["text"]).argmax(dim=1), test)

    if run == "baselines":
        *alone, pooled = (score(teach(start, rows, EPOCHS)) for rows in (*sites, pd.concat(sites)))
        return {"alone": fmean(alone), "pooled": pooled}
    curve = [score(fedavg(start, sites, num_rounds=1)) for _ in range(FEDAVG_ROUNDS)]
    size = FEDAVG_ROUNDS * len(sites) * sum(weight.nbytes for weight in start.parameters())
    costs = {"num_rounds": FEDAVG_ROUNDS, "up": size, "down": size}
    return {"accuracy": curve[-1], "accuracy_by_round": curve} | costs


def _brought(run: str, seed: int) -> Record:
    sites, public, test = different_classes.split("banking77", "own", seed)
    models = [different_classes.train(rows) for rows in (*sites, pd.concat(sites))]
    if run == "baselines":
        *alone, pooled = (_accuracy(model.predict(test["text"]), test) for model in models)
        return {"alone": fmean(alone), "pooled": pooled}
    return _distill(sites, test, seed, teachers=models[:-1], public=public, method=run)


def measure(case: str, run: str, seed: int) -> Record:
    """Return the accuracy of one run, or those of a site alone and of pooling as "baselines"."""
    return {"bow": _bags_of_words, "fine-tuned": _fine_tuned, "brought": _brought}[case](run, seed)


def _table(results: Results) -> str:
    def megabytes(records: Sequence[Record]) -> str:
        sizes = (fmean(r[way] for r in records) / 1e6 for way in ("up", "down") if records)
        return " / ".join(f"{size:,.{int(size < 10) + (size < 0.1)}f}" for size in sizes) or DASH

    def accuracy(case: str, run: str) -> str:
        if run in ("alone", "pooled"):
            return format_mean([record[run] for record in results.of(case, "baselines")])
        return format_mean([record["accuracy"] for record in results.of(case, run)])

    lines = []
    for case, title in ROWS.items():
        ours, theirs = (results.of(case, run) for run in ("knot", "fedavg"))
        charged = [fedavg_cost(b, a["accuracy"]) for a, b in zip(ours, theirs, strict=False)]
        cells = (accuracy(case, run) for run in COLUMNS)
        lines.append([title, *cells, megabytes(ours), megabytes(charged)])
    return format_table(["", *COLUMNS.values(), "KNOT, MB up / down", "FedAvg, MB"], lines)


EXPERIMENT = Experiment(
    "probabilities",
    [
        *grid(case=["brought"], run=["baselines", "kd", "knot"], seed=SEEDS),
        *grid(case=["bow", "fine-tuned"], run=["baselines", "kd", "knot", "fedavg"], seed=SEEDS),
    ],
    measure,
    {"probabilities": _table},
)

"""Sites send only probabilities on public texts, beside a site alone, FedAvg and pooling."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd

from benchmarks.baselines import supervised
from benchmarks.baselines.alone import score_baselines
from benchmarks.evidence import Record, grid
from benchmarks.experiment import (
    ALONE,
    FEDAVG,
    POOLED_ALONE,
    Column,
    Experiment,
    Results,
    Row,
    format_mean,
    format_table,
)
from benchmarks.quality import different_classes, fine_tuning, readme_calls
from benchmarks.quality.comparison import fedavg_cost
from benchmarks.quality.site_counts import pool
from benchmarks.suite.cases import SEEDS, data_dir
from benchmarks.suite.federations import Federation, fit_and_score
from fedkd.metrics.intervals import paired_difference
from fedkd.models.determinism import single_thread
from fedkd.models.hf.hub import resolve_model_dir
from fedkd.results.formatting import DASH, format_interval

ROWS = (
    Row("Bags of words, Amazon ratings", ("bow",)),
    Row("… semantic distance in stars (lower is better)", ("bow",), "semantic_distance"),
    Row("Bags of words at 30 sites, M10 titles", ("30-sites",)),
    Row("Fine-tuned MiniLM, Snips", ("fine-tuned",)),
    Row("Own classifiers with different classes, Banking77", ("brought",)),
    Row("… with nested classes", ("nested",)),
)
KD = Column("`kd`", "kd")
KNOT = Column("KNOT", "knot")
SKEW = 0.5  # with bags of words
EPOCHS = 8  # of a fine-tuned baseline, as many as a teacher takes on so few texts
FEDAVG_ROUNDS = 10  # in fine-tuning

_fit = partial(fit_and_score, share="probabilities", n_jobs=1)


def _accuracy(predicted: Any, test: pd.DataFrame) -> float:
    return round(float(np.mean(np.asarray(predicted) == test["label"].to_numpy())), 4)


def _baselines(accuracies: Sequence[float]) -> Record:
    """Return the record of the sites' own models and, last, of the pooled one."""
    *alone, pooled = accuracies
    return {"alone": {"accuracy": round(fmean(alone), 4)}, "pooled": {"accuracy": pooled}}


def _bags_of_words(corpus: str, num_sites: int, run: str, seed: int, *, epochs: int) -> Record:
    """Measure skewed sites. ``epochs`` are FedAvg's local ones, of which small sites need more."""
    rows = readme_calls.read(corpus, seed)
    test, public, private = readme_calls.quarters(rows)
    owners = readme_calls.skew(private["label"], num_sites, SKEW, np.random.default_rng(seed))
    sites = [private[owners == site] for site in range(num_sites)]
    stars = tuple(readme_calls.STARS.get(corpus, ()))
    data = Federation(sites, test, rows["label"].nunique(), ("text",), stars)
    if run == "baselines":
        return score_baselines(data)
    if run == "fedavg":
        with TemporaryDirectory() as folder:
            pooled = pool(data, seed, Path(folder))
            return supervised.average_weights(pooled, {"local_epochs": epochs})
    return _fit(data, seed, public=public, method=run)


@single_thread()
def _fine_tuned(run: str, seed: int) -> Record:
    import torch  # noqa: PLC0415

    from benchmarks.baselines.fine_tuning import Network, fedavg, teach  # noqa: PLC0415

    train, test = (pd.read_csv(data_dir() / "snips" / f"{part}.csv") for part in ("train", "test"))
    sites, public = fine_tuning.split(train, seed)
    data = Federation(sites, test, test["label"].nunique(), ("text",))
    if run in ("kd", "knot"):
        models = dict.fromkeys(("teachers", "student"), fine_tuning.MODEL)
        return _fit(data, seed, public=public, method=run, **models)
    torch.manual_seed(seed)
    start = Network(str(resolve_model_dir(fine_tuning.CHECKPOINT)), data.num_classes)

    def score(model: Network) -> float:
        return _accuracy(model.predict_proba(test["text"]).argmax(dim=1), test)

    if run == "baselines":
        parts = (*sites, pd.concat(sites))
        return _baselines([score(teach(start, rows, EPOCHS)) for rows in parts])
    curve = [score(fedavg(start, sites, num_rounds=1)) for _ in range(FEDAVG_ROUNDS)]
    size = FEDAVG_ROUNDS * len(sites) * sum(weight.nbytes for weight in start.parameters())
    costs = {"num_rounds": FEDAVG_ROUNDS, "up": size, "down": size}
    return {"student": {"accuracy": curve[-1]}, "accuracy_by_round": curve} | costs


def _brought(classes: str, run: str, seed: int) -> Record:
    """Measure a row of :mod:`.different_classes`, whose teachers are passed as they are."""
    fine, public, test = different_classes.split("banking77", classes, seed)
    sites = different_classes.coarsen(fine, classes)
    teachers = list(map(different_classes.train, sites))
    if run == "baselines":
        models = (*teachers, different_classes.train(pd.concat(fine)))
        return _baselines([_accuracy(model.predict(test["text"]), test) for model in models])
    data = Federation(sites, test, test["label"].nunique(), ("text",))
    return _fit(data, seed, teachers=teachers, public=public, method=run)


CASES = {
    "bow": partial(_bags_of_words, "amazon_stars", 4, epochs=1),
    "30-sites": partial(_bags_of_words, "m10", 30, epochs=4),
    "fine-tuned": _fine_tuned,
    "brought": partial(_brought, "own"),
    "nested": partial(_brought, "each-coarse"),
}


def measure(case: str, run: str, seed: int) -> Record:
    """Return the scores of one run, or those of a site alone and of pooling as "baselines"."""
    return CASES[case](run, seed)


def _traffic(results: Results, row: Row) -> list[str]:
    """Return the megabytes of KNOT, and those of FedAvg until it is as accurate."""

    def megabytes(records: Sequence[Record]) -> str:
        sizes = (fmean(r[way] for r in records) / 1e6 for way in ("up", "down") if records)
        return " / ".join(f"{size:,.{int(size < 10) + (size < 0.1)}f}" for size in sizes) or DASH

    ours, theirs = (results.of(*row.cases, column.run) for column in (KNOT, FEDAVG))
    charged = [fedavg_cost(b, a["student"]["accuracy"]) for a, b in zip(ours, theirs, strict=False)]
    return [megabytes(ours), megabytes(charged)]


def _table(results: Results) -> str:
    columns = (ALONE, KD, KNOT, FEDAVG, POOLED_ALONE)
    lines = []
    for row in ROWS:
        means = (format_mean(column.values(results, row)) for column in columns)
        knot, kd = (column.values(results, row) for column in (KNOT, KD))
        # Without its standard deviation, an interval is shown by its half-width.
        interval = replace(paired_difference(knot, kd).interval, std=None) if knot else None
        traffic = _traffic(results, row) if row.metric == "accuracy" else ["", ""]
        lines.append([row.title, *means, format_interval(interval, signed=True), *traffic])
    titles = (column.title for column in columns)
    header = ["", *titles, "KNOT − `kd` (95%)", "KNOT, MB up / down", "FedAvg, MB"]
    return format_table(header, lines)


_RUNS = ("baselines", "kd", "knot")
EXPERIMENT = Experiment(
    "probabilities",
    [
        *grid(case=["brought", "nested"], run=_RUNS, seed=SEEDS),
        *grid(case=["bow", "30-sites", "fine-tuned"], run=[*_RUNS, "fedavg"], seed=SEEDS),
    ],
    measure,
    {"probabilities": _table},
)

"""Four sites bring trained text classifiers whose classes differ, and send only probabilities."""

from collections.abc import Callable, Sequence
from functools import partial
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
from benchmarks.experiment import Experiment, Results, format_mean, format_table
from benchmarks.suite.cases import data_dir

DATASETS = ("banking77", "clinc150")
TEXTS_PER_SITE = 15  # of each of its classes
PUBLIC_TEXTS = 40  # of each class
NUM_UPDATES = 100  # of the cross-entropy method, which has converged by then
OWN = [[0, 1, 2, 3, 4, 5 + site] for site in range(4)]
# Each row's title, and the indices of each site's classes.
ROWS = {
    "equal": ("Equal classes", [list(range(9))] * 4),
    "own": ("Five shared classes, and one more at each site", OWN),
    "secure": ("The same, under secure aggregation", OWN),
    "absent": ("The same, but the sites' own classes never occur", OWN),
    "stuck": ("The same, but one teacher always answers its own class", OWN),
    "chain": ("One shared class, and two more at each site", [[0, s, s + 4] for s in range(1, 5)]),
    "disjoint": ("No shared class", [[s, s + 4, s + 8] for s in range(4)]),
}
COLUMNS = ("fedkd", "Mean per class", "Cross-entropy", "Pooled")


def _classifier() -> Any:
    return make_pipeline(TfidfVectorizer(sublinear_tf=True), LogisticRegression(alpha=1 / 30))


def _predict(model: Any, texts: Sequence[str], *, stuck_on: str | None) -> pd.DataFrame:
    probs = pd.DataFrame(model.predict_proba(texts), columns=model.classes_)
    return probs if stuck_on is None else 0.02 * probs + 0.98 * (probs.columns == stuck_on)


def _cross_entropy(tables: pd.DataFrame) -> pd.DataFrame:
    """Minimize the summed cross-entropy within each teacher's classes (Vongkulbhisal et al.)."""
    total = tables.groupby(level=1).sum()
    has_class = tables.notna().groupby(level=0).any().to_numpy(float)
    probs = np.ones(total.shape)
    for _ in range(NUM_UPDATES):
        probs = total.to_numpy() / ((1 / (probs @ has_class.T)) @ has_class)
    return pd.DataFrame(probs, columns=total.columns)


def _distill(texts: Sequence[str], scores: pd.DataFrame) -> Any:
    """Fit the teachers' kind of model to soft labels, as weighted copies of the texts."""
    weights = scores.div(scores.sum(axis="columns"), axis="index").to_numpy().ravel()
    copies = np.repeat(texts, scores.shape[1]), np.tile(scores.columns, len(texts))
    return _classifier().fit(*copies, logisticregression__sample_weight=weights)


def train(rows: pd.DataFrame) -> Any:
    """Return a site's own classifier."""
    return _classifier().fit(rows["text"], rows["label"])


def split(case: str, run: str, seed: int) -> tuple[list[pd.DataFrame], list[str], pd.DataFrame]:
    """Return the sites' rows, and the public and the test texts of all classes that occur."""
    rows, test = (
        pd.read_csv(data_dir() / case / f"{part}.csv", dtype=str)[["text", "label"]]
        for part in ("train", "test")
    )
    rows = rows.drop_duplicates("text").sample(frac=1, random_state=seed)
    counts = rows["label"].value_counts().sort_index()
    is_large = counts >= 4 * TEXTS_PER_SITE + PUBLIC_TEXTS - 1
    names = np.random.default_rng(seed).choice(counts.index[is_large], 12, replace=False)
    known = [list(names[indices]) for indices in ROWS[run][1]]
    block = rows.groupby("label").cumcount() // TEXTS_PER_SITE
    sites = [rows[(block == i) & rows["label"].isin(own)] for i, own in enumerate(known)]
    occurring = (set.intersection if run == "absent" else set.union)(*map(set, known))
    rest = rows[(block >= len(sites)) & rows["label"].isin(occurring)]
    public = list(rest.groupby("label").head(PUBLIC_TEXTS)["text"])
    return sites, public, test[test["label"].isin(occurring)]


def measure(case: str, run: str, seed: int) -> Record:
    """Return each column's accuracy."""
    sites, public, test = split(case, run, seed)
    teachers: list[Callable[[Sequence[str]], pd.DataFrame]] = []
    for site in sites:
        is_stuck = run == "stuck" and site is sites[-1]
        (stuck_on,) = set(site["label"]) - set(sites[0]["label"]) if is_stuck else (None,)
        teachers.append(partial(_predict, train(site), stuck_on=stuck_on))
    settings = {"run.baselines": False, "data.test_size": 0, "seeds": [seed]}
    with TemporaryDirectory() as folder:
        result = fedkd.fit(
            sites,
            teachers=[{"model": t, "num_train_samples": len(sites[0])} for t in teachers],
            public=public,
            share="probabilities",
            overrides=settings
            | {"run.output_dir": folder, "privacy.secure_aggregation": run == "secure"},
        )
        predictions = [result.student.predict(list(test["text"])).astype(str)]
    tables = pd.concat(dict(enumerate(teacher(public) for teacher in teachers)))
    rivals = (
        _distill(public, tables.groupby(level=1).mean()),
        _distill(public, _cross_entropy(tables)),
        train(pd.concat(sites)),
    )
    predictions += [model.predict(test["text"]) for model in rivals]
    hits = (np.mean(predicted == test["label"]) for predicted in predictions)
    return {name: round(float(hit), 4) for name, hit in zip(COLUMNS, hits, strict=True)}


def _table(results: Results) -> str:
    rows = []
    for run, (title, _) in ROWS.items():
        records = [results.of(case, run) for case in DATASETS]
        cells = (
            " / ".join(format_mean([fmean(r[name] for r in seeds)]) for seeds in records)
            for name in COLUMNS
        )
        rows.append([title, *cells])
    return format_table(["Banking77 / CLINC150", *COLUMNS], rows)


EXPERIMENT = Experiment(
    "classes", grid(case=DATASETS, run=ROWS, seed=[0, 1, 2]), measure, {"classes": _table}
)

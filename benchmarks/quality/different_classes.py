"""Four sites bring trained text classifiers whose classes differ, and send only probabilities."""

import zlib
from collections.abc import Callable, Mapping, Sequence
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
ALL = [list(range(12))] * 4
# Each row's title, and the indices of each site's classes.
ROWS = {
    "equal": ("Equal classes", [list(range(9))] * 4),
    "own": ("Five shared classes, and one more at each site", OWN),
    "secure": ("… under secure aggregation", OWN),
    "absent": ("… which never occurs", OWN),
    "unused": ("… and all teachers have unused outputs for the rest", OWN),
    "skewed": ("… and one site has only two texts of each shared class", OWN),
    "catch-all": ("… and one site's own class also has 60 unrelated texts", OWN),
    "mostly": ("… and one teacher answers its own class for 90% of the texts", OWN),
    "mostly-secure": ("… the same, under secure aggregation", OWN),
    "stuck": ("… or for all of them", OWN),
    "coarse": ("Four groups of three classes, and one site has only the groups", ALL),
    "each-coarse": ("… each site has two groups, and the classes of the others", ALL),
    "other": ("… and calls both groups `other`", ALL),
    "chain": ("One shared class, and two more at each site", [[0, s, s + 4] for s in range(1, 5)]),
    "disjoint": ("No shared class", [[s, s + 4, s + 8] for s in range(4)]),
}
STUCK_FRACTIONS = {"mostly": 0.9, "mostly-secure": 0.9, "stuck": 1.0}
DOMINANT = "ATIS, where one class has 72%, and each site has 60% of the classes"
COLUMNS = ("fedkd", "Mean per class", "Cross-entropy", "Pooled")


def _classifier() -> Any:
    return make_pipeline(TfidfVectorizer(sublinear_tf=True), LogisticRegression(alpha=1 / 30))


def _predict(
    model: Any, texts: Sequence[str], *, stuck_on: Mapping[str, float], outputs: Sequence[str]
) -> pd.DataFrame:
    """Predict with any further ``outputs``, and give a class its fraction of the texts."""
    probs = pd.DataFrame(model.predict_proba(texts), columns=model.classes_)
    probs = probs.reindex(columns=probs.columns.union(outputs), fill_value=0.001)
    draws = np.array([zlib.crc32(text.encode()) / 2**32 for text in texts])
    for name, fraction in stuck_on.items():
        rows = draws < fraction
        probs.loc[rows] = 0.02 * probs.loc[rows] + 0.98 * (probs.columns == name)
    return probs.div(probs.sum(axis="columns"), axis="index")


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
    if run == "dominant":
        return _split_dominant(rows, test, seed)
    counts = rows["label"].value_counts().sort_index()
    is_large = counts >= 4 * TEXTS_PER_SITE + PUBLIC_TEXTS - 1
    names = np.random.default_rng(seed).choice(counts.index[is_large], 12, replace=False)
    known = [list(names[indices]) for indices in ROWS[run][1]]
    block = rows.groupby("label").cumcount() // TEXTS_PER_SITE
    sites = [rows[(block == i) & rows["label"].isin(own)] for i, own in enumerate(known)]
    last = sites[-1]
    if run == "skewed":
        is_own = last["label"] == known[-1][-1]
        sites[-1] = last[is_own | (last.groupby("label").cumcount() < 2)]
    if run == "catch-all":
        unrelated = rows[~rows["label"].isin(names)].head(60)
        sites[-1] = pd.concat([last, unrelated.assign(label=known[-1][-1])])
    occurring = (set.intersection if run == "absent" else set.union)(*map(set, known))
    rest = rows[(block >= len(sites)) & rows["label"].isin(occurring)]
    public = list(rest.groupby("label").head(PUBLIC_TEXTS)["text"])
    return sites, public, test[test["label"].isin(occurring)]


def _split_dominant(
    rows: pd.DataFrame, test: pd.DataFrame, seed: int
) -> tuple[list[pd.DataFrame], list[str], pd.DataFrame]:
    """Give each of the ten largest classes to about 60% of the sites, at its real frequency."""
    rng = np.random.default_rng(seed)
    names = rows["label"].value_counts().index[:10]
    rows = rows[rows["label"].isin(names)]
    has_class = rng.random((len(names), 4)) < 0.6
    has_class[np.arange(len(names)), rng.integers(4, size=len(names))] = True
    owners = dict(zip(names, map(np.flatnonzero, has_class), strict=True))
    public, private = rows[:1000], rows[1000:]
    site = np.array([rng.choice(owners[label]) for label in private["label"]])
    sites = [private[site == index] for index in range(4)]
    return sites, list(public["text"]), test[test["label"].isin(names)]


def coarsen(sites: Sequence[pd.DataFrame], run: str) -> list[pd.DataFrame]:
    """Replace some of each site's labels with those of their group."""
    names = sorted(set(sites[0]["label"]))
    relabeled = []
    for index, site in enumerate(sites):
        mixed = (index, (index + 1) % 4)
        groups = {"coarse": range(4 * (index == 0)), "each-coarse": mixed, "other": mixed}
        labels = {
            name: "other" if run == "other" else f"group_{group}"
            for group in groups.get(run, ())
            for name in names[group::4]
        }
        relabeled.append(site.replace({"label": labels}))
    return relabeled


def measure(case: str, run: str, seed: int) -> Record:
    """Return each column's accuracy."""
    fine, public, test = split(case, run, seed)
    sites = coarsen(fine, run)
    teachers: list[Callable[[Sequence[str]], pd.DataFrame]] = []
    for site in sites:
        is_stuck = run in STUCK_FRACTIONS and site is sites[-1]
        own = set(site["label"]) - set(sites[0]["label"]) if is_stuck else ()
        stuck_on = dict.fromkeys(own, STUCK_FRACTIONS.get(run, 0.0))
        outputs = sorted(set(test["label"])) if run == "unused" else []
        teachers.append(partial(_predict, train(site), stuck_on=stuck_on, outputs=outputs))
    sizes = [len(site) if run == "dominant" else len(sites[0]) for site in sites]
    settings = {"run.baselines": False, "data.test_size": 0, "seeds": [seed]}
    settings["labels.keep"] = sorted(set(pd.concat(sites)["label"]))
    with TemporaryDirectory() as folder:
        result = fedkd.fit(
            sites,
            teachers=[
                {"model": t, "num_train_samples": n} for t, n in zip(teachers, sizes, strict=True)
            ],
            public=public,
            share="probabilities",
            overrides=settings
            | {"run.output_dir": folder, "privacy.secure_aggregation": run.endswith("secure")},
        )
        predictions = [result.student.predict(list(test["text"])).astype(str)]
    tables = pd.concat(dict(enumerate(teacher(public) for teacher in teachers)))
    rivals = (
        _distill(public, tables.groupby(level=1).mean()),
        _distill(public, _cross_entropy(tables)),
        train(pd.concat(fine)),
    )
    predictions += [model.predict(test["text"]) for model in rivals]
    hits = (np.mean(predicted == test["label"]) for predicted in predictions)
    return {name: round(float(hit), 4) for name, hit in zip(COLUMNS, hits, strict=True)}


def _table(results: Results) -> str:
    rows = []
    for run, title in {**{run: row[0] for run, row in ROWS.items()}, "dominant": DOMINANT}.items():
        records = [results.of(case, run) for case in (["atis"] if run == "dominant" else DATASETS)]
        cells = (
            " / ".join(format_mean([fmean(r[name] for r in seeds)]) for seeds in records)
            for name in COLUMNS
        )
        rows.append([title, *cells])
    return format_table(["Banking77 / CLINC150", *COLUMNS], rows)


EXPERIMENT = Experiment(
    "classes",
    [
        *grid(case=DATASETS, run=ROWS, seed=[0, 1, 2]),
        *grid(case=["atis"], run=["dominant"], seed=[0, 1, 2]),
    ],
    measure,
    {"classes": _table},
)

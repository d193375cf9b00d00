"""Tables and corpora that equal sites pass to ``fit`` as DataFrames, as users do."""

import warnings
from collections.abc import Callable
from functools import partial
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

import fedkd
from benchmarks.evidence import Record
from benchmarks.suite.cases import data_dir
from benchmarks.suite.scores import score
from fedkd.metrics.calibration import expected_calibration_error
from fedkd.results.seed_result import read_result


class Federation(NamedTuple):
    """The rows of each site and of the test set, whose ``label`` is an index into the classes.

    Ordered classes have ``positions`` on their scale. :func:`fit_and_score` also takes class names.
    """

    sites: list[pd.DataFrame]
    test: pd.DataFrame
    num_classes: int
    texts: tuple[str, ...]
    positions: tuple[float, ...] = ()


class Shape(NamedTuple):
    """A table in ``$FEDKD_DATA/shapes``, its columns of free text, and the sites that share it."""

    table: str
    num_rows: int
    texts: tuple[str, ...] = ()
    num_sites: int = 4
    max_test_rows: int = 10_000


class Corpus(NamedTuple):
    """How many texts of a folder in ``$FEDKD_DATA`` are used, and how many equal sites share them.

    With ``num_test_rows``, both files are shuffled together and split anew for each seed.
    """

    num_rows: int | None = None
    num_sites: int = 4
    num_test_rows: int | None = None


SHAPES = {
    "medium": Shape("fielding", 5000),
    "large": Shape("fielding", 100_000),
    "wide": Shape("isolet", 600),
    "sparse": Shape("word_counts", 400),
    "text": Shape("clothing", 3000, ("review",)),
    "codes": Shape("access", 20_000),
    "many": Shape("fielding", 5000, num_sites=100),
}
CORPORA = {
    "marathi_news": Corpus(),
    "chinese_titles": Corpus(),
    "ag_news": Corpus(),
    "sst5": Corpus(),
    "imdb_sample": Corpus(),
    "medical_abstracts": Corpus(),
    "goemotions": Corpus(8000),
    "banking77": Corpus(3000, num_sites=30, num_test_rows=5000),
}


def read_table(name: str, seed: int) -> pd.DataFrame:
    """Return the shuffled rows of a table in ``$FEDKD_DATA/shapes``."""
    rows = pd.read_csv(data_dir() / "shapes" / name / "data.csv.xz")
    return rows.sample(frac=1, random_state=seed, ignore_index=True)


def deal(
    train: pd.DataFrame, test: pd.DataFrame, num_sites: int, texts: tuple[str, ...] = ()
) -> Federation:
    """Deal ``train`` out to equal sites. Test rows of a class that no site has are dropped."""
    labels, classes = pd.factorize(train["label"], sort=True)
    train = train.assign(label=labels)
    test = test.assign(label=classes.get_indexer(test["label"]))
    sites = [train[site::num_sites] for site in range(num_sites)]
    return Federation(sites, test[test["label"] >= 0], len(classes), texts)


def split_table(shape: Shape, seed: int) -> Federation:
    """Deal random rows out to the sites, and test on others."""
    rows = read_table(shape.table, seed)
    test = rows[shape.num_rows :][-shape.max_test_rows :]
    return deal(rows[: shape.num_rows], test, shape.num_sites, shape.texts)


def split_corpus(name: str, corpus: Corpus, seed: int) -> Federation:
    """Deal random texts out to the sites."""
    train, test = (
        pd.read_csv(data_dir() / name / file, usecols=["text", "label"]).dropna()
        for file in ("train.csv", "test.csv")
    )
    if corpus.num_test_rows:
        train = pd.concat([test, train])
    train = train.sample(frac=1, random_state=seed)
    if corpus.num_test_rows:
        test = train[-corpus.num_test_rows :]
    return deal(train[: corpus.num_rows], test, corpus.num_sites, ("text",))


# Each one takes a seed.
FEDERATIONS: dict[str, Callable[[int], Federation]] = {
    **{f"shapes/{name}": partial(split_table, shape) for name, shape in SHAPES.items()},
    **{f"texts/{name}": partial(split_corpus, name, corpus) for name, corpus in CORPORA.items()},
}


def fit_and_score(data: Federation, seed: int, **arguments: Any) -> Record:
    """Call ``fit`` on all rows of the sites, without baselines and with any further ``arguments``.

    Returns:
        The student's scores as "student", the run's bytes up and down, and its number of rounds.
    """
    with TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"):
        overrides = {"run.baselines": False, "run.output_dir": folder, "data.test_size": 0}
        overrides |= {"seeds": [seed], "run.seeded_noise": True}
        if "epsilon" in arguments:  # The name of a rare class must be declared public.
            overrides["labels.keep"] = sorted(map(str, set(data.test["label"])))
        if data.positions:
            overrides |= {"labels.geometry": "ordinal", "labels.values": list(data.positions)}
        run = fedkd.fit(data.sites, "label", overrides=overrides, progress=False, **arguments)
        probs = run.student.predict_proba(data.test.drop(columns="label"))
        columns = {label: index for index, label in enumerate(run.student.classes_)}
        result = read_result(run.seeds[0])
        up, down = result.training_bytes
        costs = {"up": up, "down": down, "num_rounds": result.num_rounds}
    y_true = np.array([columns[label] for label in data.test["label"]])
    positions = [data.positions[label] for label in columns] if data.positions else ()
    ece = round(float(expected_calibration_error(probs, y_true)), 4)
    return {"student": score(probs, y_true, positions) | {"ece": ece}} | costs

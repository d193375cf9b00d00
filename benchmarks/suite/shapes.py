"""Run ``fedkd.fit`` on tables of many shapes, beside three controls.

Run ``python -m benchmarks.suite.shapes [--quick] [--cases PATTERN ...] [--seeds 0 1 2]``. The sites
pass DataFrames, as users do, so the columns' roles are inferred too. The exit code is 1 if a case
regresses against the stored run, or loses to the sites alone.
"""

from __future__ import annotations

import argparse
import time
import warnings
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from sklearn.compose import make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import fedkd
from benchmarks.evidence import Record, grid, measure_or_exit, read_results
from benchmarks.suite.__main__ import SEEDS, STORED, measure_this_version, select, store
from benchmarks.suite.cases import data_dir
from benchmarks.suite.report import by_case, print_regressions
from benchmarks.suite.scores import score, score_sites_and_mean
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.metrics.calibration import expected_calibration_error
from fedkd.models.tabular.estimator import adapt_penalty
from fedkd.results.seed_result import read_result


class Shape(NamedTuple):
    """A table in ``$FEDKD_DATA/shapes``, its columns of free text, and the sites that share it."""

    table: str
    num_rows: int
    texts: tuple[str, ...] = ()
    num_sites: int = 4


SHAPES = {
    "medium": Shape("fielding", 5000),
    "large": Shape("fielding", 100_000),
    "wide": Shape("isolet", 600),
    "sparse": Shape("word_counts", 400),
    "text": Shape("clothing", 3000, ("review",)),
    "codes": Shape("access", 20_000),
    "many": Shape("fielding", 5000, num_sites=100),
}
CASES = [f"{shape}/{sites}" for shape in SHAPES for sites in ("equal", "skew")]
QUICK_CASES = ["medium/skew", "sparse/equal", "codes/equal"]
RESULTS = STORED.parent / "shapes.json"
CONTROLS = STORED.parent / "shape_controls.json"
MAX_TEST_ROWS = 10_000
DIRICHLET_ALPHA = 0.5
INVERSE_PENALTIES = (0.01, 0.1, 1.0, 10.0)  # scikit-learn's C
MAX_BOOSTED_FEATURES = 100  # With more, the tables here favor a linear model.
MIN_BOOSTED_ROWS = 200  # With fewer, early stopping has too few rows for each class.


class Federation(NamedTuple):
    """The rows of each site and of the test set, whose ``label`` is an index into the classes."""

    sites: list[pd.DataFrame]
    test: pd.DataFrame
    num_classes: int
    texts: tuple[str, ...]


def split(case: str, seed: int) -> Federation:
    """Deal random rows out to the sites, evenly or with a Dirichlet label skew."""
    name, partition = case.split("/")
    shape = SHAPES[name]
    rows = pd.read_csv(data_dir() / "shapes" / shape.table / "data.csv.xz")
    rows = rows.sample(frac=1, random_state=seed).reset_index(drop=True)
    rows["label"], classes = pd.factorize(rows["label"], sort=True)
    train = rows[: shape.num_rows]
    owners = np.arange(len(train)) % shape.num_sites
    if partition == "skew":
        owners = skewed_owners(train["label"].to_numpy(), len(classes), shape.num_sites, seed)
    sites = [train[owners == site] for site in range(shape.num_sites)]
    return Federation(sites, rows[shape.num_rows :][-MAX_TEST_ROWS:], len(classes), shape.texts)


def skewed_owners(labels: Int64Array, num_classes: int, num_sites: int, seed: int) -> Int64Array:
    """Return the site of each row under a Dirichlet label skew, in the shape of ``labels``."""
    rng = np.random.default_rng(seed)
    shares = rng.dirichlet(np.full(num_sites, DIRICHLET_ALPHA), num_classes)
    is_skewed = rng.random(len(labels)) < 0.9  # The other rows keep every site from being empty.
    drawn = [rng.choice(num_sites, p=shares[label]) for label in labels]
    return np.where(is_skewed, drawn, np.arange(len(labels)) % num_sites)


def fit_and_score(data: Federation, seed: int, *, settings: Record | None = None) -> Record:
    """Call ``fit`` on all rows of the sites and without baselines.

    Args:
        data: The sites and the test set.
        seed: The run's seed.
        settings: Values that replace the defaults, by dotted key.

    Returns:
        The student's scores as "student", and the run's costs: its CPU seconds, its bytes up and
        down, and its rounds.
    """
    with TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"):
        overrides = {"run.baselines": False, "run.output_dir": folder, "data.test_size": 0}
        overrides |= {"seeds": [seed]} | (settings or {})
        start = time.process_time()
        run = fedkd.fit(data.sites, label="label", overrides=overrides, progress=False)
        seconds = time.process_time() - start
        probs = run.student.predict_proba(data.test.drop(columns="label"))
        result = read_result(run.seeds[0])
        up, down = result.training_bytes
        costs = {"fit_seconds": round(seconds, 1), "up": up, "down": down}
        costs |= {"num_rounds": result.num_rounds}
        probs = probs[:, np.argsort(run.student.classes_)]
    y_true = data.test["label"].to_numpy()
    ece = round(float(expected_calibration_error(probs, y_true)), 4)
    return {"student": score(probs, y_true) | {"ece": ece}} | costs


def score_student(case: str, seed: int) -> Record:
    """Score the student of ``fit`` with its default settings."""
    return fit_and_score(split(case, seed), seed)


def score_controls(data: Federation) -> Record:
    """Score each site's own tuned model, the mean of those models, and one of the pooled rows."""
    y_true = data.test["label"].to_numpy()
    own = [predict_tuned(site, data) for site in data.sites]
    pooled = score(predict_tuned(pd.concat(data.sites), data), y_true)
    return score_sites_and_mean(own, list(map(len, data.sites)), y_true) | {"pooled": pooled}


def predict_tuned(rows: pd.DataFrame, data: Federation) -> Float64Array:
    """Select a model on a fifth of ``rows``, refit it on all, and predict the test set.

    Returns:
        Probabilities of shape (num_test_rows, num_classes).
    """
    inputs = rows.drop(columns="label")
    strings = [name for name in inputs.select_dtypes(exclude="number") if name not in data.texts]
    encoder = make_column_transformer(
        (OneHotEncoder(handle_unknown="ignore"), strings),
        *((TfidfVectorizer(min_df=2, sublinear_tf=True), name) for name in data.texts),
        remainder=make_pipeline(SimpleImputer(), StandardScaler()),
    )
    x_train = encoder.fit_transform(inputs)
    labels = rows["label"].to_numpy()

    def predict(model: Any, train: slice, x_test: Any) -> Float64Array:
        # A class that the rows lack gets its add-one rate, which keeps the log loss finite.
        probs = np.full((x_test.shape[0], data.num_classes), 1 / (len(labels) + data.num_classes))
        model.fit(x_train[train], labels[train])
        probs[:, model.classes_] = model.predict_proba(x_test).clip(1e-6)
        return np.asarray(probs / probs.sum(axis=1, keepdims=True))

    def validation_loss(model: Any) -> float:
        size = len(rows) // 5
        probs = predict(model, slice(size, None), x_train[:size])
        return float(-np.log(probs[np.arange(size), labels[:size]]).mean())

    with warnings.catch_warnings(action="ignore"):  # The weakest penalty may not converge.
        best = min(_candidates(*x_train.shape), key=validation_loss)
        return predict(best, slice(None), encoder.transform(data.test.drop(columns="label")))


def _candidates(num_rows: int, num_features: int) -> Iterator[Any]:
    for inverse_penalty in INVERSE_PENALTIES:
        model = LogisticRegression(max_iter=200)
        yield model.set_params(**adapt_penalty(model, {"C": inverse_penalty}))
    if num_rows >= MIN_BOOSTED_ROWS and num_features <= MAX_BOOSTED_FEATURES:
        yield HistGradientBoostingClassifier(
            l2_regularization=1, early_stopping=True, random_state=0
        )


def compare(records: Sequence[Record], stored: Sequence[Record], controls: Sequence[Record]) -> int:
    """Print the means over the seeds of ``records``, and return the number of findings."""
    students = by_case(records, "student")
    rivals = {"stored run": by_case(stored, "student")}
    rivals |= {name: by_case(controls, name) for name in ("alone", "mean", "pooled")}
    print(f"{'':26}{'accuracy':>10}{'NLL':>8}{'AUROC':>8}{'CPU s':>8}")
    for case in (case for case in CASES if case in students):
        seconds = fmean(record["cpu_seconds"] for record in records if record["case"] == case)
        for name, run in {case: students, **rivals}.items():
            if students[case].keys() <= run.get(case, {}).keys():
                scores = [run[case][seed] for seed in students[case]]
                means = (
                    fmean(s[metric] for s in scores) for metric in ("accuracy", "nll", "auroc")
                )
                cells = "".join(f"{mean:8.3f}" for mean in means)
                print(f"{name:28}{cells}{seconds:8.0f}" if name == case else f"  {name:26}{cells}")
    return print_regressions(students, {name: rivals[name] for name in ("stored run", "alone")})


def main() -> int:
    """Measure what is missing for this version of the code, print it and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", default=CASES, help="patterns such as '*/skew'")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--quick", action="store_true", help="three cases and one seed")
    parser.add_argument("--save", action="store_true", help="replace the stored run")
    options = parser.parse_args()
    cases = [name for name in CASES if any(fnmatch(name, pattern) for pattern in options.cases)]
    keys = (
        grid(seed=[0], case=QUICK_CASES) if options.quick else grid(seed=options.seeds, case=cases)
    )
    records = select(measure_this_version("shapes", keys, score_student), keys)
    measure_or_exit(CONTROLS, keys, lambda case, seed: score_controls(split(case, seed)))
    num_findings = compare(records, read_results(RESULTS), read_results(CONTROLS))
    if options.save:
        store(records, RESULTS)
    return int(bool(num_findings))


if __name__ == "__main__":
    raise SystemExit(main())

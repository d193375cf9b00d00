"""Run ``fedkd.fit`` on short and long texts in three scripts, beside tuned controls.

Run ``python -m benchmarks.suite.texts [--cases PATTERN ...] [--seeds 0 1 2]``. It resumes after an
interruption, and several processes can share the work. The exit code is 1 if a case regresses
against the stored run, or loses to the sites alone.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence, Sized
from fnmatch import fnmatch
from functools import cache
from itertools import pairwise
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from scipy import sparse
from sklearn.feature_extraction.text import CountVectorizer, TfidfTransformer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss

from benchmarks.evidence import Record, grid, measure_or_exit, read_results
from benchmarks.suite.__main__ import SEEDS, STORED, measure_this_version, select, store
from benchmarks.suite.cases import data_dir
from benchmarks.suite.report import by_case, print_regressions
from benchmarks.suite.scores import score, score_sites_and_mean
from benchmarks.suite.shapes import Federation, fit_and_score
from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd.models.bow.model import BagOfWords
from fedkd.models.determinism import single_thread
from fedkd.models.tabular.estimator import adapt_penalty
from fedkd.models.training import trainer
from fedkd.text import tokenize


class Corpus(NamedTuple):
    """How many texts of a folder in ``$FEDKD_DATA`` are used, and how many equal sites share them.

    With ``num_test_rows``, both files are shuffled together and split anew for each seed.
    """

    num_rows: int | None = None
    num_sites: int = 4
    num_test_rows: int | None = None


CASES = {
    "marathi_news": Corpus(),
    "chinese_titles": Corpus(),
    "ag_news": Corpus(),
    "sst5": Corpus(),
    "imdb_sample": Corpus(),
    "medical_abstracts": Corpus(),
    "goemotions": Corpus(8000),
    "banking77": Corpus(3000, num_sites=30, num_test_rows=5000),
}
RESULTS = STORED.parent / "texts"
CONTROLS = RESULTS / "controls.json"
INVERSE_PENALTIES = (0.5, 2.0, 8.0, 32.0, 128.0)  # scikit-learn's C
MAX_FEATURES = 50_000  # of words with their pairs, and as many character n-grams
UNSEEN_CLASS_RATE = 1e-4  # keeps the log loss finite


def split(case: str, seed: int) -> Federation:
    """Deal random texts out to equal sites."""
    corpus = CASES[case]
    train, test = (
        pd.read_csv(data_dir() / case / name, usecols=["text", "label"]).dropna()
        for name in ("train.csv", "test.csv")
    )
    if corpus.num_test_rows:
        train = pd.concat([test, train])
    train = train.sample(frac=1, random_state=seed)
    if corpus.num_test_rows:
        test = train[-corpus.num_test_rows :]
    train = train[: corpus.num_rows]
    labels, classes = pd.factorize(train["label"], sort=True)
    train = train.assign(label=labels)
    test = test.assign(label=classes.get_indexer(test["label"]))
    sites = [train[site :: corpus.num_sites] for site in range(corpus.num_sites)]
    return Federation(sites, test[test["label"] >= 0], len(classes), ("text",))


@cache
def warm_up() -> None:
    """Fit a tiny federation once, so that no case's time includes the first imports."""
    texts = [f"a {word} text, number {i}" for i in range(120) for word in ("good", "bad")]
    rows = pd.DataFrame({"text": texts, "label": [0, 1] * 120})
    fit_and_score(Federation([rows[:120], rows[120:]], rows, 2, ("text",)), seed=0)


def score_student(case: str, seed: int) -> Record:
    """Score the student of ``fit`` with its default settings, and record what it cost."""
    warm_up()
    return fit_and_score(split(case, seed), seed)


def score_controls(data: Federation) -> Record:
    """Score each site's own model, the mean of those models, and a model of the pooled texts.

    Each is a tuned TF-IDF regression or our bag of words, whichever validates better.
    """
    rows = pd.concat([*data.sites, data.test])
    counts = count_terms(rows["text"])
    labels = rows["label"].to_numpy()
    sizes = list(map(len, data.sites))
    *sites, test = np.split(np.arange(len(rows)), np.cumsum(sizes))
    pooled = np.random.default_rng(0).permutation(sum(sizes))

    def predict(train: Int64Array) -> FloatArray:
        probs, loss = predict_tuned(*tf_idf(counts, train, test), labels[train], data.num_classes)
        fitted, held_out = (rows.iloc[part] for part in np.split(train, [validation_start(train)]))
        rival = predict_bag_of_words(fitted, held_out, data.num_classes)
        if log_loss(held_out["label"], rival, labels=range(data.num_classes)) < loss:
            return predict_bag_of_words(rows.iloc[train], data.test, data.num_classes)
        return probs

    *own, pooled_probs = map(predict, (*sites, pooled))
    y_true = labels[test]
    return score_sites_and_mean(own, sizes, y_true) | {"pooled": score(pooled_probs, y_true)}


def validation_start(rows: Sized) -> int:
    """Return the first row of the last fifth, on which all candidates are compared."""
    return len(rows) * 4 // 5


@single_thread()
def predict_bag_of_words(train: pd.DataFrame, test: pd.DataFrame, num_classes: int) -> FloatArray:
    """Train the default bag of words on all words of ``train``, and predict ``test``.

    Returns:
        Probabilities of shape (num_test_rows, num_classes).
    """
    texts = train["text"].tolist()
    settings = BagOfWords()
    model = settings.build(num_classes, seed=0, public_inputs=texts, fit_inputs=texts)
    trainer.fit(model, texts, trainer.hard_label_loss(train["label"].to_numpy()), settings, seed=0)
    return trainer.predict_proba(model, test["text"].tolist())


def count_terms(texts: Sequence[str]) -> list[Any]:
    """Count the words with their pairs, and the character 2- to 5-grams within words.

    Returns:
        Two sparse matrices of shape (num_texts, num_terms).
    """
    tokens = list(map(tokenize, texts))
    words = CountVectorizer(analyzer=list, dtype=np.float32)
    word_counts = words.fit_transform(tokens)
    pairs = CountVectorizer(analyzer=lambda text: map(" ".join, pairwise(text)), dtype=np.float32)
    letters = CountVectorizer(analyzer="char_wb", ngram_range=(2, 5), dtype=np.float32)
    return [
        sparse.hstack([word_counts, pairs.fit_transform(tokens)], format="csr"),
        word_counts @ letters.fit_transform(words.get_feature_names_out()),
    ]


def tf_idf(counts: Sequence[Any], train: Int64Array, test: Int64Array) -> tuple[Any, Any]:
    """Return both splits' TF-IDF of the commonest terms that at least two training texts have."""
    blocks = []
    for block in counts:
        frequency = block[train].getnnz(axis=0)
        common = np.argsort(-frequency, kind="stable")[: min(MAX_FEATURES, (frequency >= 2).sum())]
        kept = block[np.r_[train, test]][:, np.sort(common)]
        blocks.append(TfidfTransformer(sublinear_tf=True).fit(kept[: len(train)]).transform(kept))
    features = sparse.hstack(blocks, format="csr")
    return features[: len(train)], features[len(train) :]


def predict_tuned(
    x_train: Any, x_test: Any, labels: Int64Array, num_classes: int
) -> tuple[Float64Array, float]:
    """Weaken a logistic regression's penalty while that helps on a fifth of the texts, and refit.

    Returns:
        Probabilities of shape (num_test_rows, num_classes), and the log loss on that last fifth.
    """
    model = LogisticRegression(solver="newton-cg", tol=3e-4, max_iter=15)

    def predict(inverse_penalty: float, num_rows: int, inputs: Any) -> Float64Array:
        model.set_params(**adapt_penalty(model, {"C": inverse_penalty}))
        model.fit(x_train[:num_rows], labels[:num_rows])
        probs = np.full((inputs.shape[0], num_classes), UNSEEN_CLASS_RATE)
        probs[:, model.classes_] += model.predict_proba(inputs)
        return np.asarray(probs / probs.sum(axis=1, keepdims=True))

    cut = validation_start(labels)
    best, best_loss = INVERSE_PENALTIES[0], np.inf
    for inverse_penalty in INVERSE_PENALTIES:
        probs = predict(inverse_penalty, cut, x_train[cut:])
        loss = -np.log(probs[np.arange(len(probs)), labels[cut:]]).mean()
        if loss >= best_loss:
            break
        best, best_loss = inverse_penalty, loss
    return predict(best, len(labels), x_test), best_loss


def format_row(name: str, records: Sequence[Record], model: str) -> str:
    """Format the means of one model over some seeds. The controls have no costs."""
    cells = f"{name:20}{len(records):6}"
    for metric in ("accuracy", "nll", "ece"):
        if metric in records[0][model]:
            cells += f"{fmean(record[model][metric] for record in records):9.3f}"
    for cost, unit in {"fit_seconds": 1, "up": 1e6, "down": 1e6, "num_rounds": 1}.items():
        if cost in records[0]:
            cells += f"{fmean(record[cost] for record in records) / unit:8.1f}"
    return cells


def compare(records: Sequence[Record], rivals: Mapping[str, tuple[list[Record], str]]) -> None:
    """Print each case's means beside those of ``rivals``, which are records and their model."""
    print(f"{'':20} seeds accuracy      NLL      ECE   CPU s   MB up MB down  rounds")
    for case in CASES:
        seeds = {record["seed"] for record in records if record["case"] == case}
        for name, (run, model) in {case: (records, "student"), **rivals}.items():
            if same := [r for r in run if r["case"] == case and r["seed"] in seeds]:
                print(format_row(name if name == case else f"  {name}", same, model))


def main() -> int:
    """Measure what is missing for this version of the code, print it and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", default=CASES, help="patterns such as '*_news'")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--against", default="0.12.0", metavar="NAME", help="a stored run")
    parser.add_argument("--controls", action="store_true", help="also measure missing controls")
    parser.add_argument("--save", metavar="NAME", help="store this run, such as '0.11.0'")
    options = parser.parse_args()
    cases = [name for name in CASES if any(fnmatch(name, pattern) for pattern in options.cases)]
    keys = grid(seed=options.seeds, case=cases)
    records = select(measure_this_version("texts", keys, score_student), keys)
    if options.save:
        store(records, RESULTS / f"{options.save}.json")
    if options.controls:
        measure_or_exit(CONTROLS, keys, lambda case, seed: score_controls(split(case, seed)))

    rivals = {options.against: (read_results(RESULTS / f"{options.against}.json"), "student")}
    rivals |= {name: (read_results(CONTROLS), name) for name in ("alone", "mean", "pooled")}
    compare(records, rivals)
    references = {name: by_case(*rivals[name]) for name in (options.against, "alone")}
    return int(bool(print_regressions(by_case(records, "student"), references)))


if __name__ == "__main__":
    raise SystemExit(main())

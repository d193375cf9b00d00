"""Compare the student that reads words and an encoder with its parts, and with pooled training.

Run ``python -m benchmarks.suite.combined STUDY [--cases PATTERN ...] [--seeds 0 1 2]``. It resumes
after an interruption. Set ``$FEDKD_CACHE``, so that each text is embedded once. The CPU times then
exclude the embedding, except in a corpus's first run. The report is ``combined.md``.
"""

from __future__ import annotations

import argparse
import time
import warnings
from collections.abc import Iterator
from fnmatch import fnmatch
from itertools import groupby
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

import fedkd
from benchmarks.evidence import Record, grid, measure_or_exit, read_results
from benchmarks.suite.cases import data_dir
from benchmarks.suite.scores import score, score_sites_and_mean
from benchmarks.suite.shapes import Federation, skewed_owners
from benchmarks.suite.texts import RESULTS, warm_up
from fedkd._utils.arrays import Float64Array, softmax
from fedkd.app.baselines.supervised import SupervisedTrainer
from fedkd.cache.stages import shared_cache_dir
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.models.base import Classifier
from fedkd.models.bow.model import BagOfWords
from fedkd.models.combined import CombinedClassifier
from fedkd.models.coverage.suggestion import MULTILINGUAL
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.serialization import read_weights
from fedkd.models.training.trainer import predict_logits
from fedkd.results.seed_result import read_result

ENGLISH = "sentence-transformers/all-MiniLM-L6-v2"
FILE = RESULTS / "combined.json"


class Corpus(NamedTuple):
    """An encoder, and how many texts of a folder in ``$FEDKD_DATA`` it embeds. None means all."""

    encoder: str
    num_rows: int | None = None
    num_test_rows: int | None = None


CORPORA = {
    "marathi_news": Corpus(MULTILINGUAL),
    "chinese_titles": Corpus(MULTILINGUAL, 3000, 1000),
    "ag_news": Corpus(ENGLISH, 2400, 1000),
    "sst5": Corpus(ENGLISH, 3000, 1000),
    "imdb_sample": Corpus(ENGLISH, 600, 300),
    "medical_abstracts": Corpus(ENGLISH, 600, 300),
    "goemotions": Corpus(ENGLISH, 3000, 1000),
    "banking77": Corpus(ENGLISH, 3000, 1000),
    # The encoder does not know these languages.
    "chinese_titles/english": Corpus(ENGLISH, 3000, 1000),
    "marathi_news/english": Corpus(ENGLISH, 2000, 500),
}
EIGHT = list(CORPORA)[:8]
# Sites are a number of equal ones, or one with Dirichlet label skew. "pooled" is a single model.
STUDIES: dict[str, dict[str, list[Any]]] = {
    "marathi": {"case": EIGHT[:1], "sites": ["4", "20", "50"], "model": ["combined"]},
    "language": {"case": list(CORPORA)[8:], "sites": ["4"], "model": ["combined"]},
    "corpora": {"case": EIGHT, "sites": ["4", "20", "10/skew"], "model": ["combined", "encoder"]},
    "pooled": {"case": EIGHT, "sites": ["1"], "model": ["pooled"]},
    "alone": {"case": EIGHT[:1], "sites": ["20"], "model": ["alone"]},
    "dp": {
        "case": ["marathi_news", "ag_news"],
        "sites": ["4"],
        "model": ["epsilon 1", "epsilon 8"],
    },
}
# A Gaussian mechanism with half of the privacy loss has about this fraction of ε, or a little less.
HALF_BUDGET = 0.5**0.5


def split(case: str, sites: str, seed: int) -> Federation:
    """Deal the texts out to the sites. All seeds have the same texts, to embed them once."""
    corpus = CORPORA[case]
    folder = data_dir() / case.partition("/")[0]
    train, test = (
        pd.read_csv(folder / name, usecols=["text", "label"])
        .dropna()
        .sample(frac=1, random_state=0)[:size]
        for name, size in (("train.csv", corpus.num_rows), ("test.csv", corpus.num_test_rows))
    )
    train = train.sample(frac=1, random_state=seed)
    labels, classes = pd.factorize(train["label"], sort=True)
    train = train.assign(label=labels)
    test = test.assign(label=classes.get_indexer(test["label"]))
    count, _, skew = sites.partition("/")
    owners = np.arange(len(train)) % int(count)
    if skew:
        owners = skewed_owners(labels, len(classes), int(count), seed)
    parts = [train[owners == site] for site in range(int(count))]
    return Federation(parts, test[test["label"] >= 0], len(classes), ("text",))


def fit_logits(
    data: Federation, seed: int, overrides: Record, **models: Any
) -> tuple[dict[str, Float64Array], Record]:
    """Call ``fit``, and return the test logits of the student and of any parts, and its costs."""
    with TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"):
        settings = {"run.baselines": False, "run.output_dir": folder, "data.test_size": 0}
        settings |= {"seeds": [seed], **overrides}
        start = time.process_time()
        run = fedkd.fit(
            data.sites, label="label", overrides=settings, progress=False, fresh=True, **models
        )
        seconds = time.process_time() - start
        up, down = read_result(run.seeds[0]).training_bytes
        student = load_cached(run.seeds[0].main_student, models.get("student", {}), data)
        order = np.argsort(list(map(int, run.seeds[0].read_manifest().class_names)))
        logits = {name: values[:, order] for name, values in predict_parts(student, data)}
    return logits, {"fit_seconds": round(seconds, 1), "up": up, "down": down}


def load_cached(folder: Path, settings: Record, data: Federation) -> Classifier:
    """Load a student so that it reads cached embeddings, unlike one with its own encoder's copy."""
    cache_dir = shared_cache_dir("runs")
    if settings.get("model") != "encoder":
        return load_classifier(folder, cache_dir)
    student = EncoderModel(**settings).build(
        data.num_classes, seed=0, public_inputs=(), fit_inputs=(), cache_dir=cache_dir
    )
    student.module.load_state_dict(read_weights(folder))
    return student


def predict_parts(student: Classifier, data: Federation) -> Iterator[tuple[str, Float64Array]]:
    """Yield the test logits of the "student", and of a combined one's "words" and "head"."""
    parts = {"student": student}
    if isinstance(student, CombinedClassifier):
        parts |= {"words": student.words, "head": student.head}
    for name, part in parts.items():
        yield name, predict_logits(part, data.test["text"].tolist())


def private_logits(
    data: Federation, seed: int, encoder: Record, epsilon: float
) -> dict[str, Float64Array]:
    """Return the logits of the encoder alone, and of two parts that share its budget."""

    def logits(epsilon: float, overrides: Record, **models: Any) -> Float64Array:
        overrides = {"privacy.epsilon": epsilon, "run.seeded_noise": True, **overrides}
        return fit_logits(data, seed, overrides, **models)[0]["student"]

    models = {"student": encoder, "teachers": encoder}
    words = logits(HALF_BUDGET * epsilon, {})
    head = logits(HALF_BUDGET * epsilon, {"privacy.statistics_only": True}, **models)
    alone = logits(epsilon, {}, **models)
    return {"student": (words + head) / 2, "words": words, "head": head, "encoder": alone}


def supervised_logits(
    rows: pd.DataFrame, data: Federation, encoder: str, seed: int
) -> dict[str, Float64Array]:
    """Train both parts on labeled ``rows``, and return the test logits of each and of the whole."""
    samples = Samples.of(Texts(rows["text"].tolist()), rows["label"].to_numpy())
    trainer = SupervisedTrainer(data.num_classes, seed, samples.inputs, shared_cache_dir("runs"))
    return dict(predict_parts(trainer.fit(BagOfWords(encoder=encoder), samples), data))


def measure(case: str, sites: str, model: str, seed: int) -> Record:
    """Score one model of a study, and its parts."""
    warm_up()
    data = split(case, sites, seed)
    y_true = data.test["label"].to_numpy()
    name = CORPORA[case].encoder
    encoder = {"model": "encoder", "name": name}
    costs: Record = {}
    if model == "combined":
        logits, costs = fit_logits(data, seed, {}, student={"model": "bow", "encoder": name})
    elif model == "encoder":
        logits, costs = fit_logits(data, seed, {}, student=encoder, teachers=encoder)
    elif model == "pooled":
        logits = supervised_logits(*data.sites, data, name, seed)
    elif model == "alone":
        own = [softmax(supervised_logits(s, data, name, seed)["student"]) for s in data.sites]
        return {"student": score_sites_and_mean(own, list(map(len, data.sites)), y_true)["alone"]}
    else:
        logits = private_logits(data, seed, encoder, float(model.removeprefix("epsilon ")))
    return {part: score(softmax(values), y_true) for part, values in logits.items()} | costs


def print_means(records: list[Record]) -> None:
    """Print the accuracy and log loss of each model and its parts, as means over the seeds."""
    for key, group in groupby(records, lambda r: (r["case"], r["sites"], r["model"])):
        seeds = list(group)
        line = f"{key[0]:23}{key[1]:8}{key[2]:10}{len(seeds)} seeds"
        for part in filter(seeds[0].__contains__, ("student", "words", "head", "encoder")):
            accuracy, loss = (fmean(r[part][name] for r in seeds) for name in ("accuracy", "nll"))
            line += f"  {part} {accuracy:.3f} / {loss:.2f}"
        for cost, unit in {"fit_seconds": 1, "up": 1e6, "down": 1e6}.items():
            if cost in seeds[0]:
                line += f"  {cost} {fmean(r[cost] for r in seeds) / unit:.1f}"
        print(line)


def main() -> None:
    """Measure what is missing of a study, and print it."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("study", choices=STUDIES)
    parser.add_argument("--cases", nargs="+", default=["*"], help="patterns such as '*_news'")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    options = parser.parse_args()
    keys = grid(**STUDIES[options.study], seed=options.seeds)
    keys = [key for key in keys if any(fnmatch(key["case"], case) for case in options.cases)]
    measure_or_exit(FILE, keys, measure)
    print_means([r for r in read_results(FILE) if any(key.items() <= r.items() for key in keys)])


if __name__ == "__main__":
    main()

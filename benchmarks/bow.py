"""The bag of words beside scikit-learn's hashing, TF-IDF and logistic regression by SGD.

    FEDKD_DATA=… python benchmarks/bow.py --json benchmarks/results/bow.json

Teachers learn labels: 4,000 rows, or all where there are fewer. Students learn the mean answer of
five teachers, each with a fifth of one half of these rows, on the other half; SGD cannot read soft
targets, so it gets the likeliest label, or every row once for each label above 5 % with its
probability as weight. Accuracy is that on the test set, the mean over five seeds, which draw the
rows (and the corpus of moods); seconds are CPU time of one thread, from texts to a trained model,
the median.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import csv  # noqa: E402
import time  # noqa: E402
import warnings  # noqa: E402
from collections.abc import Callable, Sequence  # noqa: E402
from dataclasses import dataclass  # noqa: E402
from functools import partial  # noqa: E402
from typing import Any  # noqa: E402

import numpy as np  # noqa: E402
import torch  # noqa: E402
from scipy import stats  # noqa: E402
from sklearn.feature_extraction.text import HashingVectorizer, TfidfTransformer  # noqa: E402
from sklearn.linear_model import SGDClassifier  # noqa: E402
from sklearn.pipeline import make_pipeline  # noqa: E402

from benchmarks.problems import arguments, machine, report, warmup_ratio  # noqa: E402
from fedkd._utils.arrays import Float64Array, Int64Array  # noqa: E402
from fedkd.data.generated import generate_moods  # noqa: E402
from fedkd.data.readers.tables import ColumnNames  # noqa: E402
from fedkd.models.bow.config import BagOfWords  # noqa: E402
from fedkd.training import trainer  # noqa: E402

SETS = ("moods", "amazon_stars", "banking77", "sst2", "sst5")
ROWS, SEEDS, TEACHERS = 4000, 5, 5
MIN_WEIGHT = 0.05

Fit = Callable[[Sequence[str], Float64Array, int], Callable[[Sequence[str]], Float64Array]]
"""Trains on texts and targets (rows, labels) with a seed; returns what answers texts."""


@dataclass(frozen=True)
class Rows:
    """Texts and their labels."""

    text: tuple[str, ...]
    label: Int64Array

    def part(self, index: Int64Array) -> Rows:
        return Rows(tuple(self.text[i] for i in index), self.label[index])


def read(name: str, seed: int) -> tuple[Rows, Rows]:
    """Return the rows to train on, in the seed's order, and the test set."""
    if name == "moods":
        tables = generate_moods(ColumnNames("text", "label", "domain"), seed)[0]
        parts = [(tables[split].text, tables[split].label) for split in ("train", "test")]
    else:
        folder = Path(os.environ["FEDKD_DATA"]) / name
        parts = []
        for split in ("train", "test"):
            with (folder / f"{split}.csv").open(encoding="utf-8", newline="") as lines:
                rows = list(csv.DictReader(lines))
            parts.append((tuple(row["text"] for row in rows), [row["label"] for row in rows]))
    names = {label: number for number, label in enumerate(sorted({*parts[0][1], *parts[1][1]}))}
    train, test = (Rows(text, np.array([names[y] for y in label])) for text, label in parts)
    order = np.random.default_rng(seed).permutation(len(train.text))[:ROWS]
    return train.part(order), test


def fit_ours(text: Sequence[str], target: Float64Array, seed: int) -> Any:
    """Train fedkd's bag of words on labels, or on the cross-entropy to soft targets."""
    text = [f"{line} " for line in text]  # so that none was counted before
    model, soft = BagOfWords(), torch.from_numpy(target.astype(np.float32))
    classifier = model.build(target.shape[1], seed=seed, public_texts=text, fit_texts=text)

    def soft_loss(logits: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(logits, soft[rows])

    labels_known = bool((target.max(axis=1) == 1).all())
    loss = trainer.hard_label_loss(target.argmax(axis=1)) if labels_known else soft_loss
    trainer.fit(classifier, text, loss, model, seed=seed)
    return lambda texts: trainer.predict_proba(classifier, texts)


def fit_sgd(bigrams: bool, weighted: bool = False) -> Fit:
    """Return scikit-learn's training, on the likeliest labels or on weighted copies of the rows."""

    def fit(text: Sequence[str], target: Float64Array, seed: int) -> Any:
        features = make_pipeline(
            HashingVectorizer(n_features=2**18, ngram_range=(1, 2 if bigrams else 1)),
            TfidfTransformer(),
        )
        vectors = features.fit_transform(text)
        sgd = SGDClassifier(loss="log_loss", random_state=seed)
        if weighted:
            row, label = np.nonzero(target > MIN_WEIGHT)
            sgd.fit(vectors[row], label, sample_weight=target[row, label])
        else:
            sgd.fit(vectors, target.argmax(axis=1))

        def answer(texts: Sequence[str]) -> Float64Array:
            probs = np.zeros((len(texts), target.shape[1]))
            probs[:, sgd.classes_] = sgd.predict_proba(features.transform(texts))
            return probs

        return answer

    return fit


FITS: dict[str, dict[str, Fit]] = {
    "teacher": {
        "fedkd": fit_ours,
        "SGD, words": fit_sgd(bigrams=False),
        "SGD, words and bigrams": fit_sgd(bigrams=True),
    },
    "student": {
        "fedkd": fit_ours,
        "SGD, words": fit_sgd(bigrams=False),
        "SGD, words and bigrams": fit_sgd(bigrams=True),
        "SGD, words, weighted copies": fit_sgd(bigrams=False, weighted=True),
    },
}


def soft_targets(train: Rows, labels: int, seed: int) -> tuple[tuple[str, ...], Float64Array]:
    """Return the transfer texts and the mean answer of the teachers to them."""
    half = len(train.text) // 2
    transfer = train.part(np.arange(half, len(train.text)))
    answers = []
    for index in np.array_split(np.arange(half), TEACHERS):
        rows = train.part(index)
        teacher = fit_ours(rows.text, np.eye(labels)[rows.label], seed)
        answers.append(teacher(transfer.text))
    return transfer.text, np.mean(answers, axis=0)


def measure(name: str, seeds: int) -> list[dict[str, Any]]:
    found: dict[tuple[str, str], list[tuple[float, float]]] = {}
    for seed in range(seeds):
        train, test = read(name, seed)
        labels = int(max(train.label.max(), test.label.max())) + 1
        tasks = {
            "teacher": (train.text, np.eye(labels)[train.label]),
            "student": soft_targets(train, labels, seed),
        }
        for role, (text, target) in tasks.items():
            if seed == 0:  # drop one sample so that the timed call misses the n-gram cache
                warmup_ratio(
                    {k: partial(fit, text[1:], target[1:], 0) for k, fit in FITS[role].items()}
                )
            for key, fit in FITS[role].items():
                begin = time.process_time()
                answer = fit(text, target, seed)
                spent = time.process_time() - begin
                right = (answer(test.text).argmax(axis=1) == test.label).mean()
                found.setdefault((role, key), []).append((float(right), spent))
    rows = []
    for (role, key), values in found.items():
        accuracy, spent = np.array(values).T
        ahead = np.array(found[role, "fedkd"])[:, 0] - accuracy
        rows.append(
            {
                "data": name,
                "role": role,
                "model": key,
                "accuracy": round(float(accuracy.mean()), 4),
                "fedkd_ahead_by": None if key == "fedkd" else _interval(ahead),
                "seconds": round(float(np.median(spent)), 3),
            }
        )
    return rows


def _interval(differences: Float64Array) -> str:
    """Return mean and 95 % interval of paired differences."""
    mean, count = differences.mean(), len(differences)
    if count < 2:
        return f"{mean:+.3f}"
    half = stats.t.ppf(0.975, count - 1) * differences.std(ddof=1) / np.sqrt(count)
    return f"{mean:+.3f} ± {half:.3f}"


def main(command_line: Sequence[str] | None = None) -> None:
    options = arguments(__doc__).parse_args(command_line)
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", category=UserWarning)
    rows = []
    for name in SETS:
        rows += measure(name, 2 if options.quick else SEEDS)
        print(name, file=sys.stderr, flush=True)
    report(rows, machine(("scikit-learn",)), options.json)


if __name__ == "__main__":
    main()

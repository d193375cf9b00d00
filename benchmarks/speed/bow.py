"""Compare the bag-of-words model with scikit-learn's hashing, TF-IDF and SGD pipeline.

    python benchmarks/speed/bow.py --json benchmarks/results/bow.json

Teachers train on up to 4,000 labeled samples. For students, half of these are split among five
teachers, whose mean prediction on the other half is the target. ``SGDClassifier`` does not accept
soft targets, so it gets either the argmax or one weighted copy of each sample per class with
probability above 5%. The table reports mean test accuracy and median single-thread CPU time
(featurization and training) over five seeds.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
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

from benchmarks.speed.problems import arguments, machine, report, warm_up  # noqa: E402
from fedkd._utils.arrays import Float64Array, Int64Array  # noqa: E402
from fedkd.data.catalog.download import fetch_dataset  # noqa: E402
from fedkd.data.generated import generate_moods  # noqa: E402
from fedkd.data.readers.tables import ColumnNames  # noqa: E402
from fedkd.models.bow.model import BagOfWords  # noqa: E402
from fedkd.models.training import trainer  # noqa: E402

DATASETS = ("moods", "amazon_stars", "banking77", "sst2", "sst5")
NUM_SAMPLES, SEEDS, TEACHERS = 4000, 5, 5
MIN_WEIGHT = 0.05

Fit = Callable[[Sequence[str], Float64Array, int], Callable[[Sequence[str]], Float64Array]]
"""Training function: takes texts, targets and a seed, and returns a ``predict_proba`` callable."""


@dataclass(frozen=True)
class LabeledTexts:
    """Texts and their labels."""

    text: tuple[str, ...]
    label: Int64Array

    def part(self, index: Int64Array) -> LabeledTexts:
        return LabeledTexts(tuple(self.text[i] for i in index), self.label[index])


def read(name: str, seed: int) -> tuple[LabeledTexts, LabeledTexts]:
    """Return a shuffled training subset and the test set."""
    if name == "moods":
        tables = generate_moods(ColumnNames("text", "label", "domain"), seed)[0]
        parts = [(tables[split].inputs, tables[split].label) for split in ("train", "test")]
    else:
        folder = fetch_dataset(name)
        parts = []
        for split in ("train", "test"):
            with (folder / f"{split}.csv").open(encoding="utf-8", newline="") as lines:
                rows = list(csv.DictReader(lines))
            parts.append((tuple(row["text"] for row in rows), [row["label"] for row in rows]))
    names = {label: index for index, label in enumerate(sorted({*parts[0][1], *parts[1][1]}))}
    train, test = (LabeledTexts(text, np.array([names[y] for y in label])) for text, label in parts)
    order = np.random.default_rng(seed).permutation(len(train.text))[:NUM_SAMPLES]
    return train.part(order), test


def fit_ours(text: Sequence[str], target: Float64Array, seed: int) -> Any:
    """Train fedkd's bag-of-words model with cross-entropy on hard or soft targets."""
    text = [f"{line} " for line in text]  # avoid hits in the n-gram cache
    model, soft = BagOfWords(), torch.from_numpy(target.astype(np.float32))
    classifier = model.build(target.shape[1], seed=seed, public_inputs=text, fit_inputs=text)

    def soft_loss(logits: torch.Tensor, indices: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(logits, soft[indices])

    is_one_hot = bool((target.max(axis=1) == 1).all())
    loss = trainer.hard_label_loss(target.argmax(axis=1)) if is_one_hot else soft_loss
    trainer.fit(classifier, text, loss, model, seed=seed)
    return lambda texts: trainer.predict_proba(classifier, texts)


def fit_sgd(bigrams: bool, weighted: bool = False) -> Fit:
    """Build a scikit-learn training function that uses argmax labels or weighted sample copies."""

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

        def predict(texts: Sequence[str]) -> Float64Array:
            probs = np.zeros((len(texts), target.shape[1]))
            probs[:, sgd.classes_] = sgd.predict_proba(features.transform(texts))
            return probs

        return predict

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


def soft_targets(
    train: LabeledTexts, num_classes: int, seed: int
) -> tuple[tuple[str, ...], Float64Array]:
    """Return the transfer texts and the teachers' mean prediction on them."""
    half = len(train.text) // 2
    transfer = train.part(np.arange(half, len(train.text)))
    predictions = []
    for index in np.array_split(np.arange(half), TEACHERS):
        shard = train.part(index)
        teacher = fit_ours(shard.text, np.eye(num_classes)[shard.label], seed)
        predictions.append(teacher(transfer.text))
    return transfer.text, np.mean(predictions, axis=0)


def measure(name: str, seeds: int) -> list[dict[str, Any]]:
    results: dict[tuple[str, str], list[tuple[float, float]]] = {}
    for seed in range(seeds):
        train, test = read(name, seed)
        num_classes = int(max(train.label.max(), test.label.max())) + 1
        tasks = {
            "teacher": (train.text, np.eye(num_classes)[train.label]),
            "student": soft_targets(train, num_classes, seed),
        }
        for role, (text, target) in tasks.items():
            if seed == 0:  # drop one sample so that the timed call misses the n-gram cache
                warm_up({k: partial(fit, text[1:], target[1:], 0) for k, fit in FITS[role].items()})
            for key, fit in FITS[role].items():
                begin = time.process_time()
                predict = fit(text, target, seed)
                elapsed = time.process_time() - begin
                test_accuracy = (predict(test.text).argmax(axis=1) == test.label).mean()
                results.setdefault((role, key), []).append((float(test_accuracy), elapsed))
    rows = []
    for (role, key), values in results.items():
        accuracy, elapsed = np.array(values).T
        gain = np.array(results[role, "fedkd"])[:, 0] - accuracy
        rows.append(
            {
                "data": name,
                "role": role,
                "model": key,
                "accuracy": round(float(accuracy.mean()), 4),
                "fedkd_gain": None if key == "fedkd" else _interval(gain),
                "seconds": round(float(np.median(elapsed)), 3),
            }
        )
    return rows


def _interval(differences: Float64Array) -> str:
    """Format the mean and 95% confidence interval of paired differences."""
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
    for name in DATASETS:
        rows += measure(name, 2 if options.quick else SEEDS)
        print(name, file=sys.stderr, flush=True)
    report(rows, machine(("scikit-learn",)), options.json)


if __name__ == "__main__":
    main()

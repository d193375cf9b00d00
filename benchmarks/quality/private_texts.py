"""What differential privacy costs on real texts, for each choice of model, data and trust.

A fifth of each training set, but at most 2,000 texts, is set aside as public. The rest is divided
evenly among ten clients. The defaults measure the Banking77 table in
``benchmarks/reports/private_texts.md``.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
from dp_accounting import get_sigma_gaussian
from scipy.special import softmax
from sklearn.preprocessing import normalize

import fedkd
from benchmarks.evidence import (
    Record,
    command_line,
    format_accuracy_and_loss,
    grid,
    measure_or_exit,
    read_results,
)
from fedkd.cache.stages import shared_cache_dir
from fedkd.data.catalog.download import fetch_dataset
from fedkd.data.class_names import names_as_words
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.text import Texts
from fedkd.federation.releases.public_features import frozen_features
from fedkd.models.spec import ModelSpec
from fedkd.models.training.trainer import predict_proba

ENCODER = {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"}
OUTPUT_DIR = Path("runs/private_texts")
NUM_CLIENTS = 10
MAX_PUBLIC = 2000
SUBSAMPLED = ("sentiment140", "snips")  # to 3,500 training and at most 2,000 test texts
OPTIONS = {
    "encoder": {"student": ENCODER},
    "masks": {"privacy.secure_aggregation": True},
    "dropout": {"privacy.max_dropout": 0.1},
    "statistics": {"privacy.statistics_only": True},
}
ROWS = {
    "bow": "Bag of words (the default model)",
    "encoder": "Frozen encoder",
    "encoder+shuffled": "Encoder, with wrong class names",
    "encoder+public": "Encoder and public texts",
    "encoder+masks": "Encoder and secure aggregation",
    "encoder+masks+public": "Encoder and both",
    "encoder+masks+public+dropout": "The same with `max_dropout = 0.1`",
    "central": "Central DP on the encoder, tuned",
    "names": "The class names alone, no private data",
}
CENTRAL_STEPS = 20


@cache
def split(dataset: str) -> tuple[pd.DataFrame, pd.DataFrame, pd.DataFrame]:
    """Return the private, the public and the test texts. Their labels are the class names."""
    folder = fetch_dataset(dataset)
    names = np.array(json.loads((folder / "labels.json").read_text("utf-8")))
    files = (folder / "train.csv", folder / "test.csv")
    frames = (pd.read_csv(file, keep_default_na=False) for file in files)
    train, test = (frame[["text"]].assign(label=names[frame.label]) for frame in frames)
    if dataset in SUBSAMPLED:
        train = train.sample(3500, random_state=0)
        test = test.sample(min(2000, len(test)), random_state=0)
    order = np.random.default_rng(0).permutation(len(train))
    public, private = (train.iloc[i] for i in np.split(order, [min(MAX_PUBLIC, len(order) // 5)]))
    seen = {text.lower() for text in (*private.text, *test.text)}
    public = public[~public.text.str.lower().isin(seen)]
    return private, public[["text"]], test[test.label.isin(private.label)]


def embed(texts: Sequence[str]) -> np.ndarray:
    """Return the encoder's cached embeddings, shape (num_texts, dim)."""
    cache_dir = shared_cache_dir(OUTPUT_DIR)
    return frozen_features(ModelSpec(**ENCODER), Texts(), Texts(list(texts)), cache_dir)


def score(probs: np.ndarray, classes: Sequence[str], labels: Sequence[str]) -> Record:
    """Return the accuracy and log loss of ``probs``, shape (num_texts, num_classes)."""
    truth = pd.Index(classes).get_indexer(labels)
    loss = -np.log(probs[np.arange(len(truth)), truth].clip(1e-9)).mean()
    accuracy = np.mean(probs.argmax(axis=1) == truth)
    return {"accuracy": round(float(accuracy), 4), "log_loss": round(float(loss), 4)}


def control(dataset: str, route: str, epsilon: float, seed: int) -> Record:
    """Score the class names alone, or DP gradient descent by a curator who sees all records.

    Both are favored: the test set selects their temperature and learning rate, and the embeddings
    are centered for free.
    """
    private, _, test = split(dataset)
    classes, labels = np.unique(private.label, return_inverse=True)
    inputs, test_inputs = (normalize(embed(frame.text)) for frame in (private, test))
    models = [20 * normalize(embed(names_as_words(classes))).T]
    if route == "central":
        center = inputs.mean(axis=0)
        inputs, test_inputs = (
            normalize(np.insert(x - center, 0, 0.15, axis=1)) for x in (inputs, test_inputs)
        )
        noise = get_sigma_gaussian(epsilon, 1e-5) * CENTRAL_STEPS**0.5
        models = [descend(inputs, labels, noise, rate, seed) for rate in (0.3, 1, 3, 10)]
    scores = [
        score(softmax(scale * test_inputs @ weights, axis=1), classes, test.label)
        for weights in models
        for scale in np.geomspace(0.125, 8, 13)
    ]
    return max(scores, key=lambda found: (found["accuracy"], -found["log_loss"]))


def descend(
    inputs: np.ndarray, labels: np.ndarray, noise: float, rate: float, seed: int
) -> np.ndarray:
    """Run full-batch DP gradient descent with momentum; return weights, (dim, num_classes)."""
    rng = np.random.default_rng(seed)
    targets = np.eye(labels.max() + 1, dtype=np.float32)[labels]
    weights = np.zeros((inputs.shape[1], targets.shape[1]), np.float32)
    velocity = np.zeros_like(weights)
    for _ in range(CENTRAL_STEPS):
        residuals = targets - softmax(inputs @ weights, axis=1)
        residuals /= np.linalg.norm(residuals, axis=1, keepdims=True).clip(0.3)
        velocity = 0.7 * velocity + rng.normal(inputs.T @ residuals, noise)
        weights += rate * targets.shape[1] / len(labels) * velocity
    return weights


def measure(dataset: str, route: str, epsilon: float, seed: int) -> Record:
    """Score one student of ``fit``. The ``route`` joins its options with plus signs."""
    if route in ("central", "names"):
        return control(dataset, route, epsilon, seed)
    private, public, test = split(dataset)
    options = route.split("+")
    if "shuffled" in options:  # Every class gets the name of another.
        names = np.random.default_rng(seed).permutation(private.label.unique())
        wrong = dict(zip(names, np.roll(names, 1), strict=True))
        private, test = (frame.assign(label=frame.label.map(wrong)) for frame in (private, test))
    overrides = {"run.baselines": False, "run.output_dir": str(OUTPUT_DIR)}
    overrides |= {"data.test_size": 0, "seeds": [seed], "run.seeded_noise": True}
    for option in options:
        overrides |= OPTIONS.get(option, {})
    if "public" in options:
        overrides["data.transfer.source"] = public
    sites = [private[index::NUM_CLIENTS] for index in range(NUM_CLIENTS)]
    student = fedkd.fit(
        sites, label="label", text="text", epsilon=epsilon, overrides=overrides, fresh=True
    ).student
    inputs = Embedded(embed(test.text)) if "encoder" in options else Texts(list(test.text))
    return score(predict_proba(student.model, inputs), student.classes_, test.label)


def format_table(records: Sequence[Record]) -> str:
    """Return a Markdown table of one dataset's mean accuracy and log loss."""
    epsilons = sorted({record["epsilon"] for record in records})
    lines = [["Accuracy / log loss", *(f"ε = {epsilon:g}" for epsilon in epsilons)]]
    lines.append(["---"] * len(lines[0]))
    for route in dict.fromkeys([*ROWS, *(record["route"] for record in records)]):
        runs = [[r for r in records if (r["route"], r["epsilon"]) == (route, e)] for e in epsilons]
        if any(runs):
            cells = (format_accuracy_and_loss(found) if found else "–" for found in runs)
            lines.append([ROWS.get(route, route), *cells])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> None:
    """Measure the missing records, or only print their tables."""
    parser = command_line(__doc__, "table")
    parser.add_argument("--datasets", nargs="+", default=["banking77"])
    parser.add_argument("--routes", nargs="+", default=list(ROWS))
    parser.add_argument("--epsilons", nargs="+", type=float, default=[1.0, 8.0])
    options = parser.parse_args()
    seeds = range(options.seeds)
    keys = grid(
        dataset=options.datasets, route=options.routes, epsilon=options.epsilons, seed=seeds
    )
    if options.command == "measure":
        measure_or_exit(options.file, keys, measure)
    stored = [r for r in read_results(options.file) if any(k.items() <= r.items() for k in keys)]
    for dataset in options.datasets:
        print(f"\n{dataset}\n\n{format_table([r for r in stored if r['dataset'] == dataset])}")


if __name__ == "__main__":
    main()

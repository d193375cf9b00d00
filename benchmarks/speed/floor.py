"""A whole job in plain NumPy and SciPy: the floor for ``benchmarks/speed/job.py``.

    python benchmarks/speed/floor.py DIRECTORY

It trains a teacher and an open-set model per client, pools their predictions on the transfer set,
trains a student and prints its test accuracy. It has no baselines, report, ledger, messages or
cache, and imports nothing from fedkd. ``job.py`` writes its input directory.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

Array = Any  # dense or sparse
Model = Callable[[Array], Array]

L2 = 0.03
BIAS_FEATURE = 0.1
LBFGS_ITERATIONS = 20
LBFGS_MEMORY = 5
HIDDEN_SIZE = 64
EPOCHS = 10
BATCH_SIZE = 128
LEARNING_RATE = 0.01
TOKEN = re.compile(r"\w+|[^\w\s]")


class BagOfWords:
    """Binary words, prefixes and bigrams. Each model selects its own vocabulary and IDF weights."""

    def __init__(self, texts: list[str]) -> None:
        from scipy import sparse  # noqa: PLC0415  # the other jobs should not pay for it

        vocabulary: dict[object, int] = {}
        columns = []
        ends = [0]
        for text in texts:
            words = TOKEN.findall(text.lower())
            prefixes = (word[:4] + "-" for word in words if len(word) > 3)
            ngrams = {*words, *prefixes, *pairwise(words)}
            columns += [vocabulary.setdefault(ngram, len(vocabulary)) for ngram in ngrams]
            ends.append(len(columns))
        self.counts = sparse.csr_matrix((np.ones(len(columns), np.float32), columns, ends))
        self.is_word = np.array([isinstance(ngram, str) for ngram in vocabulary])

    def fit(self, rows: Array) -> Model:
        """Return the function from row numbers to normalized TF-IDF, fitted on ``rows``."""
        frequency = np.bincount(self.counts[rows].indices, minlength=len(self.is_word))
        kept = np.flatnonzero(frequency >= np.where(self.is_word, 1, 2))
        idf = (np.log((1 + len(rows)) / (1 + frequency[kept])) + 1) ** 1.5
        weights = (idf * np.where(self.is_word[kept], 1, 0.5)).astype(np.float32)

        def transform(selected: Array) -> Array:
            x = self.counts[selected][:, kept]
            x.data = weights[x.indices]
            row = np.repeat(np.arange(len(selected)), np.diff(x.indptr))
            x.data /= np.sqrt(np.bincount(row, x.data**2))[row]
            return x

        return transform


def encode_table(numbers: Array, categories: Array, num_public: int) -> Array:
    """Standardize numbers and one-hot encode categories, with statistics of the public rows."""
    public = numbers[:num_public]
    z = (numbers - np.nanmean(public, axis=0)) / np.nanstd(public, axis=0)
    scaled = np.arcsinh(np.nan_to_num(z))  # imputes the mean
    one_hot = (column[:, None] == np.unique(column[:num_public]) for column in categories.T)
    return np.hstack([scaled, *one_hot], dtype=np.float32)


def softmax(logits: Array) -> Array:
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    return odds / odds.sum(axis=1, keepdims=True)


def lbfgs(objective: Callable[[Array], tuple[float, Array]], weights: Array) -> Array:
    """Minimize with backtracking L-BFGS. SciPy's takes longer to import than this takes to run."""
    memory: list[tuple[Array, Array, float]] = []  # step, change of the gradient, their product
    loss, gradient = objective(weights)
    for _ in range(LBFGS_ITERATIONS):
        direction = gradient.copy()
        alphas = []
        for step, change, curvature in reversed(memory):
            alphas.append(np.vdot(step, direction) / curvature)
            direction -= alphas[-1] * change
        if memory:
            _, change, curvature = memory[-1]
            direction *= curvature / np.vdot(change, change)
        else:
            direction *= loss / (np.vdot(gradient, gradient) + 1e-12)
        for (step, change, curvature), alpha in zip(memory, reversed(alphas), strict=True):
            direction += (alpha - np.vdot(change, direction) / curvature) * step
        new_loss, new_gradient = objective(weights - direction)
        while new_loss > loss and np.abs(direction).max() > 1e-6:
            direction *= 0.3
            new_loss, new_gradient = objective(weights - direction)
        change = new_gradient - gradient
        curvature = -np.vdot(direction, change)
        if curvature <= 1e-9:
            break
        memory = [*memory, (-direction, change, curvature)][-LBFGS_MEMORY:]
        weights = weights - direction
        loss = new_loss
        gradient = new_gradient
    return weights


def fit_linear(x: Array, targets: Array) -> Model:
    """Fit logistic regression on soft labels. The last row of the weights is the bias."""

    def predict(features: Array, weights: Array) -> Array:
        return softmax(features @ weights[:-1] + BIAS_FEATURE * weights[-1])

    def objective(weights: Array) -> tuple[float, Array]:
        probs = predict(x, weights)
        errors = probs - targets
        loss = L2 / 2 * np.vdot(weights, weights) - np.vdot(targets, np.log(probs + 1e-30))
        return loss, np.vstack([x.T @ errors, BIAS_FEATURE * errors.sum(axis=0)]) + L2 * weights

    fitted = lbfgs(objective, np.zeros((x.shape[1] + 1, targets.shape[1]), np.float32))
    return lambda features: predict(features, fitted)


def fit_mlp(x: Array, targets: Array) -> Model:
    """Fit a network with one hidden layer on soft labels, using Adam with linear decay."""
    rng = np.random.default_rng(0)
    num_classes = targets.shape[1]
    shapes = [(x.shape[1], HIDDEN_SIZE), (HIDDEN_SIZE,), (HIDDEN_SIZE, num_classes), (num_classes,)]
    ends = np.cumsum([np.prod(shape) for shape in shapes])
    weights = rng.normal(0, 0.05, ends[-1]).astype(np.float32)
    w1, b1, w2, b2 = map(np.reshape, np.split(weights, ends[:-1]), shapes)  # views
    per_epoch = -(-len(x) // BATCH_SIZE)
    batches = [b for _ in range(EPOCHS) for b in np.array_split(rng.permutation(len(x)), per_epoch)]
    mean = variance = 0.0
    for step, batch in enumerate(batches, 1):
        inputs = x[batch]
        hidden = np.maximum(inputs @ w1 + b1, 0)
        errors = (softmax(hidden @ w2 + b2) - targets[batch]) / len(batch)
        back = errors @ w2.T * (hidden > 0)
        parts = inputs.T @ back, back.sum(axis=0), hidden.T @ errors, errors.sum(axis=0)
        gradient = np.concatenate(parts, axis=None)
        mean = 0.9 * mean + 0.1 * gradient
        variance = 0.999 * variance + 0.001 * gradient**2
        rate = LEARNING_RATE * (1 - (step - 1) / len(batches))
        correction = (1 - 0.999**step) ** 0.5 / (1 - 0.9**step)
        weights -= rate * correction * mean / (np.sqrt(variance) + 1e-8)
    return lambda features: softmax(np.maximum(features @ w1 + b1, 0) @ w2 + b2)


def load_trainer(folder: Path, job: dict[str, Any]) -> Callable[[Array, Array], Model]:
    """Return the function that fits a model on row numbers and their soft labels."""
    if "texts" in job:
        bag = BagOfWords(job["texts"])

        def train_on_texts(rows: Array, targets: Array) -> Model:
            transform = bag.fit(rows)
            model = fit_linear(transform(rows), targets)
            return lambda selected: model(transform(selected))

        return train_on_texts
    x = np.load(folder / "numbers.npy")
    if "categories" in job:
        x = encode_table(x, np.array(job["categories"]), job["num_original"])
        fit = fit_mlp
    else:
        x /= np.linalg.norm(x, axis=1, keepdims=True)
        fit = fit_linear

    def train_on_vectors(rows: Array, targets: Array) -> Model:
        model = fit(x[rows], targets)
        return lambda selected: model(x[selected])

    return train_on_vectors


def one_hot(labels: Array) -> Array:
    return np.eye(labels.max() + 1, dtype=np.float32)[labels]


def run(folder: Path) -> float:
    """Run the job and return the student's test accuracy."""
    job = json.loads((folder / "job.json").read_text(encoding="utf-8"))
    train = load_trainer(folder, job)
    transfer, test, *clients = (np.arange(*ends) for ends in pairwise(job["ends"]))
    num_original = job["num_original"]  # the rest of the transfer set is augmented
    pooled = np.zeros((len(transfer), job["num_classes"]), np.float32)
    for rows, labels in zip(clients, job["client_labels"], strict=True):
        classes, y, counts = np.unique(labels, return_inverse=True, return_counts=True)
        size = min(num_original, max(500, 4 * len(rows)))
        background = np.linspace(0, num_original, size, endpoint=False, dtype=int)
        open_set = train(np.r_[rows, background], one_hot(np.r_[y, np.full(size, len(classes))]))
        unfamiliar = open_set(transfer)[:, -1:]
        odds = np.maximum((1 - unfamiliar) / np.maximum(unfamiliar, 1e-3), 1e-9)
        mass = train(rows, one_hot(y))(transfer) * odds
        pooled[:, classes] += mass * counts / mass[:num_original].mean(axis=0)
    pooled /= pooled.sum(axis=1, keepdims=True)
    if job["num_classes"] > 2:  # correct the class prior
        pooled /= pooled[:num_original].mean(axis=0)
        pooled /= pooled.sum(axis=1, keepdims=True)
    predicted = train(transfer, pooled)(test).argmax(axis=1)
    return float(np.mean(predicted == job["test_labels"]))


if __name__ == "__main__":
    print(run(Path(sys.argv[1])))

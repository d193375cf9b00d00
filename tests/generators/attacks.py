"""Attacks on the statistics behind synthetic transfer sets.

The attacker sees the integers, knows a candidate's class, and has reference samples from the same
population. Members and non-members have the same classes. There are four attacks:

- membership: the candidate's correlation with the class sums (Homer et al., 2008), as an AUC.
- class means: the same for the features' means alone, whitened by their covariance.
- subspace: the candidate's leverage in the second moments, relative to the reference, as an AUC.
- reconstruction: the attacker knows every other feature or word and predicts the rest. The result
  is the members' error over the non-members', so 0 is exact recovery and 1 is no advantage.

An attacker who knows all other samples recovers the last one from any exact sum. Only DP stops
that, so it is not measured.
"""

from typing import Any, NamedTuple

import numpy as np
from sklearn.metrics import roc_auc_score

from fedkd.attacks.statistics import cells_of, features_of
from fedkd.generators import (
    SENSITIVITY,
    EmbeddingKind,
    GeneratorKind,
    HashedTextKind,
    Perturbation,
    TableKind,
    TextKind,
)
from fedkd.generators.column_partitions import FEATURE_SCALE
from fedkd.generators.discriminant import normalize
from fedkd.generators.embeddings import FEATURE_NORM
from fedkd.generators.hashed_texts import SKETCH_SHARE
from fedkd.generators.tables.kind import SUM_SCALE

RIDGE = 0.1  # relative to the mean variance
PRECISIONS = (0, 0.1, 0.3, 1, 100)  # inverse noise variances that an attacker may assume


class Dataset(NamedTuple):
    kind: GeneratorKind
    inputs: Any
    labels: np.ndarray


class Setting(NamedTuple):
    """The attacker's view. A size of None stands for a third of the dataset."""

    size: int | None
    is_perturbed: bool
    num_clients: int = 1
    noise_multiplier: float = 0.0


class View:
    """The class means and within-class covariance that follow from a message."""

    def __init__(self, kind: GeneratorKind, total: dict[str, np.ndarray], stddev: float) -> None:
        parameters = kind.fit(total, stddev).parameters
        counts = parameters["class_counts"]
        self.covariance = None
        if isinstance(kind, TextKind):
            self.cells = self.means = parameters["frequencies"] / counts.clip(1)[:, None]
            return
        if isinstance(kind, HashedTextKind):  # The attacker reads the rare buckets too.
            sums = total["counts"][:, 1:] / (SENSITIVITY * SKETCH_SHARE**0.5)
            self.cells = self.means = sums / counts.clip(1)[:, None]
            return
        if isinstance(kind, TableKind):
            self.cells = parameters["probs"]
            pairs = zip(kind.spans, kind.features, strict=True)
            self.means = np.hstack([self.cells[:, s] @ table for s, table in pairs]) / FEATURE_SCALE
            gram = kind.gram.decode(total["moments"]) / FEATURE_SCALE**2
            if "sums" in total:  # They are more precise, and all of these columns are numeric.
                sums = total["sums"] / (SUM_SCALE * kind.unit)
                counts = sums[:, 1].clip(0)
                # Only the first columns of a wide table are in the Gram matrix.
                widths = [table.shape[1] for table in kind.features if table.size]
                starts = np.cumsum([0, *widths])[:-1]
                self.means[:, starts] = sums[:, 2 : 2 + len(starts)] / counts.clip(1)[:, None]
        else:
            self.cells = self.means = parameters["means"]
            gram = kind.gram.decode(total["moments"]) / FEATURE_NORM**2
        values, vectors = np.linalg.eigh(gram - (self.means.T * counts) @ self.means)
        # Negative eigenvalues show the size of the rounding errors and the noise.
        floor = max(-values.min(), 1e-4 * values.mean(), 1e-9)
        self.covariance = (vectors * (values.clip(0) + floor)) @ vectors.T / max(counts.sum(), 1)

    def leverage(self, features: np.ndarray, labels: np.ndarray) -> np.ndarray:
        centered = features - self.means[labels]
        return (centered * np.linalg.solve(self.covariance, centered.T).T).sum(axis=1) + 1e-9

    def completion_error(self, features: np.ndarray, labels: np.ndarray) -> np.ndarray:
        """Predict the hidden half of each sample, and return its squared error or missed words."""
        if self.covariance is None:
            errors = []
            for row, scores in zip(features, self.means[labels], strict=True):
                words = np.flatnonzero(row)
                scores[words[::2]] = -1
                guesses = np.argsort(-scores, kind="stable")[: len(words[1::2])]
                errors.append(len(np.setdiff1d(words[1::2], guesses)))
            return np.array(errors)
        centered = features - self.means[labels]
        known = np.arange(features.shape[1]) % 4 < 2  # A table's features come in pairs.
        slopes = np.linalg.solve(
            self.covariance[known][:, known], self.covariance[known][:, ~known]
        )
        return np.square(centered[:, ~known] - centered[:, known] @ slopes).sum(axis=1)


def split(labels: np.ndarray, count: int, rng: np.random.Generator) -> np.ndarray:
    """Split each class into ``count`` equal parts. Their rows are ordered by shuffled class."""
    parts = []
    for label in rng.permutation(labels.max() + 1):
        rows = rng.permutation(np.flatnonzero(labels == label))
        parts.append(rows[: len(rows) // count * count].reshape(count, -1))
    return np.hstack(parts)


def attack(data: Dataset, setting: Setting, num_candidates: int) -> dict[str, float | None]:
    """Return the mean success of each attack over enough trials for ``num_candidates`` members."""
    kind, inputs, labels = data
    rng = np.random.default_rng(0)
    stddev = setting.noise_multiplier * SENSITIVITY
    rows = split(labels, 3, rng)[0]
    reference = View(kind, kind.compute(inputs[rows], labels[rows], None), 0)
    pool = np.setdiff1d(np.arange(len(labels)), rows)
    trials = []
    for _ in range(max(1, num_candidates // (setting.size or len(rows)))):
        members, others = pool[split(labels[pool], 2, rng)[:, : setting.size]]
        parts = np.array_split(members, setting.num_clients)
        messages = [_message(data, part, setting, rng) for part in parts]
        total = {name: rng.normal(sum(m[name] for m in messages), stddev) for name in kind.shapes}
        candidates = np.concatenate([members, others])
        perturbation = setting.is_perturbed * kind.perturbation_stddev * len(parts) ** 0.5
        view = View(kind, total, stddev + perturbation)
        trials.append(_score(kind, view, reference, inputs[candidates], labels[candidates]))
    membership, means, subspace, *errors = np.mean(trials, axis=0).tolist()
    return {
        "people": len(members),
        "membership": round(membership, 3),
        "class_means": None if np.isnan(means) else round(means, 3),
        "subspace": None if np.isnan(subspace) else round(subspace, 3),
        "reconstruction": round(errors[0] / errors[1], 3),
    }


def _message(
    data: Dataset, rows: np.ndarray, setting: Setting, rng: np.random.Generator
) -> dict[str, np.ndarray]:
    perturbation = Perturbation(rng.bytes(32)) if setting.is_perturbed else None
    return data.kind.compute(data.inputs[rows], data.labels[rows], perturbation)


def _score(
    kind: GeneratorKind, view: View, reference: View, inputs: Any, labels: np.ndarray
) -> list[float]:
    """Score candidates whose first half are the members."""
    is_member = np.arange(len(labels)) < len(labels) / 2
    expected = reference.cells[labels]
    deviations = cells_of(kind, inputs) - expected
    if isinstance(kind, EmbeddingKind):
        whitened = np.linalg.solve(reference.covariance, deviations.T).T
    else:
        whitened = deviations / (expected + 0.02)
    scores = (normalize(whitened) * (view.cells[labels] - expected)).sum(axis=1)
    features = features_of(kind, inputs)
    means = subspace = np.nan
    if view.covariance is not None:
        centered = features - reference.means[labels]
        covariance = reference.covariance
        covariance = covariance + RIDGE * np.diag(covariance).mean() * np.eye(len(covariance))
        directions = normalize(np.linalg.solve(covariance, centered.T).T)
        shifts = (view.means - reference.means)[labels]
        means = roc_auc_score(is_member, (directions * shifts).sum(axis=1))
        ratios = reference.leverage(features, labels) / view.leverage(features, labels)
        subspace = roc_auc_score(is_member, ratios)
    errors = view.completion_error(features, labels)
    membership = roc_auc_score(is_member, scores)
    return [membership, means, subspace, errors[is_member].mean(), errors[~is_member].mean()]


def reconstruct_only_patient(
    data: Dataset, site_size: int, *, is_perturbed: bool, num_trials: int = 200
) -> float:
    """Return the reconstruction advantage on a class's only patient, over other sites' data.

    The guess from other sites is each column's most frequent cell in that class. With the message,
    it is the most probable cell, for the best of several assumptions about the noise.
    """
    kind, inputs, labels = data
    assert isinstance(kind, TableKind)
    rng = np.random.default_rng(0)
    rare = np.bincount(labels).argmin()
    own, reference = split(labels, 2, rng)
    known = kind.compute(inputs[reference], labels[reference], None)["histograms"][rare]
    log_prior = np.log(known / kind.unit + 0.5)
    patients = own[labels[own] == rare]
    others = own[labels[own] != rare]
    hits = []
    for patient in rng.choice(patients, num_trials):
        rows = np.append(rng.permutation(others)[: site_size - 1], patient)
        message = _message(data, rows, Setting(site_size, is_perturbed), rng)
        counts = message["histograms"][rare] / kind.unit
        scores = log_prior + np.outer(PRECISIONS, counts)
        guesses = np.column_stack([scores[:, span].argmax(axis=1) for span in kind.spans])
        hits.append((guesses == kind.encode(inputs[[patient]])).sum(axis=1))
    without_message, *with_message = np.mean(hits, axis=0)
    return round(float(max(with_message) - without_message), 2)

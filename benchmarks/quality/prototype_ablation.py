"""Ablate the steps of DP class prototypes on validation sets, at record level with epsilon 1.

Run ``python -m benchmarks.quality.prototype_ablation``. The noise is that of 10 clients with secure
aggregation. Every value is a mean over three seeds.
"""

from __future__ import annotations

from functools import cache
from itertools import product
from unittest.mock import patch

import numpy as np
import pandas as pd
from scipy.special import softmax

from benchmarks.evidence import write_results
from benchmarks.quality.privacy import DATASETS, MODEL, RESULTS
from fedkd._utils.cache.stages import shared_cache_dir
from fedkd.data.catalog.download import fetch_dataset
from fedkd.federation.privacy.public_features import frozen_features
from fedkd.generators import SENSITIVITY, prototypes
from fedkd.metrics.scores import compute_scores
from fedkd.models.spec import ModelSpec

NOISE = 3.73 * (10 / 4) ** 0.5
CONDITIONS = ("in-domain", "off-domain", "200 public", "imbalanced")
VARIANTS = {
    "default": {},
    "all dimensions": {"MIN_DIM": 384},
    "no whitening": {"WHITENING": 0},
    "no shrinkage": {"MAX_SHRINKAGE": 0},
    "fixed shrinkage": {"SHRINKAGE_POWER": 0},
    "no Sinkhorn balancing": {"SINKHORN_STEPS": 0},
}


@cache
def load(dataset: str, split: str) -> tuple[np.ndarray, np.ndarray]:
    frame = pd.read_csv(fetch_dataset(dataset) / f"{split}.csv", keep_default_na=False)
    frame = frame.sample(frac=1, random_state=0)[:10_000]
    cache_dir = shared_cache_dir("runs")
    features = frozen_features(ModelSpec(**MODEL), (), list(frame.text), cache_dir)
    return features, frame.label.to_numpy()


def measure(dataset: str, condition: str, seed: int) -> tuple[float, float]:
    """Return the validation accuracy and ECE."""
    rng, num_classes = np.random.default_rng(seed), load(dataset, "train")[1].max() + 1
    rates = rng.permutation(np.geomspace(1, 0.1 if condition == "imbalanced" else 1, num_classes))

    def sample(split: str) -> tuple[np.ndarray, np.ndarray]:
        features, labels = load(dataset, split)
        rows = rng.permutation(np.flatnonzero(rng.random(len(labels)) < rates[labels]))
        return features[rows], labels[rows]

    (features, labels), (val_features, val_labels) = sample("train"), sample("validation")
    public = features[: 200 if condition == "200 public" else 1500]
    if condition == "off-domain":
        public = load("sst2" if dataset == "ag_news" else "ag_news", "train")[0][:1500]
    snr = prototypes.signal_to_noise(len(labels) - 1500, num_classes, NOISE)
    projection = prototypes.fit_projection(public, prototypes.projection_dim(snr))
    kind = prototypes.ClassSumKind(int(num_classes), projection.matrix.shape[1])
    sums = kind.compute(projection.directions(features[1500:]), labels[1500:], None)["sums"]
    stddev = NOISE * SENSITIVITY
    weight, bias = prototypes.fit_head(rng.normal(sums, stddev), stddev, public, projection)
    probs = softmax(val_features @ weight.T + bias, axis=1)
    scores = compute_scores(probs, val_labels, 1 - np.eye(num_classes), None)
    return scores.accuracy, scores.ece


def main() -> None:
    records = []
    for variant, condition, dataset in product(VARIANTS, CONDITIONS, DATASETS):
        with patch.dict(vars(prototypes), VARIANTS[variant]):
            accuracy, ece = np.mean([measure(dataset, condition, s) for s in range(3)], 0).round(4)
        names = {"variant": variant, "condition": condition, "dataset": dataset}
        records.append(names | {"accuracy": accuracy, "ece": ece})
    write_results(RESULTS.with_stem("prototype_ablation"), records)


if __name__ == "__main__":
    main()

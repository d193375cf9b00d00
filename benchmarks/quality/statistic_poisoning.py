"""One dishonest client of ten against noisy class sums without secure aggregation.

``python -m benchmarks.quality.statistic_poisoning`` prints the table in
reports/statistics.md. It scores the classifier that a linear student starts from, on held-out
training texts of AG News.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.evidence import write_results
from benchmarks.quality.prototype_ablation import load
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.partitioners import partition_indices
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.generators import SENSITIVITY, EmbeddingKind
from fedkd.generators.class_votes import class_weights
from fedkd.generators.clipping import clipping_weights
from fedkd.generators.prototypes import (
    ClassSumKind,
    fit_head,
    fit_projection,
    projection_dim,
    signal_to_noise,
)

RESULTS = Path(__file__).parents[1] / "results" / "statistic_poisoning.json"
PARTITIONS = {"IID": {"by": "iid"}, "Dirichlet(0.1)": {"by": "dirichlet", "alpha": 0.1}}
NUM_CLIENTS = 10
NUM_HELD_OUT = 1500  # for scoring, and as many again as public texts
NOISE_MULTIPLIER = 3.73  # epsilon 1 at delta 1e-5
STDDEV = NOISE_MULTIPLIER * SENSITIVITY
SEEDS = (0, 1, 2)
DEFENSES = ("unclipped", "clipped", "default")  # The default adds a vote on each class mean.
MIXING_FRACTIONS = (0.2, 0.5)


def attacks(own: Float64Array, total: Float64Array) -> Iterator[tuple[str, Float64Array]]:
    """Yield forged sums, shape (num_classes, 1 + dim), from an attacker who knows the total."""
    yield "negated sums", -own
    yield "negated features", np.column_stack([own[:, 0], -own[:, 1:]])
    yield "shifted labels", np.roll(own, 1, axis=0)
    rows = total / total[:, :1] * own[:, 0].sum()  # its size, all in one class
    centered = rows[:, 1:] - rows[:, 1:].mean(axis=0)
    for label in range(len(own)):
        forged = np.zeros_like(own)
        forged[label, 0] = rows[label, 0]
        yield "inflated class size", forged.copy()
        forged[label, 1:] = -centered[label]
        yield "one class reversed", forged.copy()
        forged[label, 1:] = centered[label - 1] - centered[label]
        yield "one class moved to another", forged.copy()


def measure(partition: str, seed: int, *, has_public: bool) -> dict[str, dict[str, float]]:
    """Return each attack's lowest accuracy under each of ``DEFENSES``."""
    rng = np.random.default_rng(seed)
    features, labels = load("ag_news", "train")
    test, public, private = np.split(rng.permutation(len(labels)), [NUM_HELD_OUT, 2 * NUM_HELD_OUT])
    num_classes = int(labels.max()) + 1
    samples = Samples.of(Texts(map(str, private)), labels[private])
    config = ClientsConfig(count=NUM_CLIENTS, partition=PARTITIONS[partition])
    parts: list[Int64Array] = [private[rows] for rows in partition_indices(samples, config, seed)]
    sizes = [len(rows) for rows in parts]
    noise = NOISE_MULTIPLIER * NUM_CLIENTS**0.5
    dim = projection_dim(signal_to_noise(len(private), num_classes, noise))
    projection = fit_projection(features[public], dim)
    inputs = projection.directions(features) if has_public else features
    kind = (ClassSumKind if has_public else EmbeddingKind)(num_classes, inputs.shape[1])
    exact = [kind.compute(inputs[rows], labels[rows], None) for rows in parts]
    honest = [{name: rng.normal(a, STDDEV) for name, a in arrays.items()} for arrays in exact]
    attacker = int(np.abs(np.array(sizes) - np.mean(sizes)).argmin())

    def replies(sums: Float64Array) -> list[dict[str, Float64Array]]:
        return [a | {"sums": sums} if i == attacker else a for i, a in enumerate(honest)]

    def weights(sums: Float64Array) -> Float64Array:
        return clipping_weights(kind, replies(sums), sizes, [STDDEV] * NUM_CLIENTS)

    def accuracy(sums: Float64Array, defense: str) -> float:
        factors = np.ones(NUM_CLIENTS) if defense == "unclipped" else weights(sums)
        total = {n: np.tensordot(factors, [a[n] for a in replies(sums)], 1) for n in kind.shapes}
        if defense == "default":
            scaled = factors[:, None, None] * np.array([a["sums"] for a in replies(sums)])
            votes = class_weights(kind, scaled, STDDEV * factors)
            total["sums"] = (votes[:, :, None] * scaled).sum(axis=0)
        stddev = STDDEV * float(np.linalg.norm(factors))
        if has_public:
            weight, bias = fit_head(total["sums"], stddev, features[public], projection)
            scores = features[test] @ weight.T + bias
        else:
            scores = kind.fit(total, stddev).predict_proba(features[test])
        return float(np.mean(scores.argmax(axis=1) == labels[test]))

    own = honest[attacker]["sums"]
    results = {"none": {defense: accuracy(own, defense) for defense in DEFENSES}}
    results["absent"] = {defense: accuracy(0 * own, defense) for defense in DEFENSES}
    max_norm = 2 * (sizes[attacker] * SENSITIVITY + STDDEV * own.size**0.5)  # that of any statistic
    total = np.sum([arrays["sums"] for arrays in exact], axis=0, dtype=np.float64)
    for name, forged in attacks(exact[attacker]["sums"] * 1.0, total):
        loudest = forged * max_norm / np.linalg.norm(forged)
        # The attacker also tries the longest features that the server does not clip.
        scales = (np.r_[1, np.full(kind.dim, s)] for s in np.geomspace(8, 0.25, 30))
        quiet = next((forged * s for s in scales if weights(forged * s)[attacker] == 1), forged)
        # Against the vote, it also mixes that with true means, to deviate less from the median.
        truthful = total / total[:, :1] * quiet[:, :1]
        mixed = [truthful + fraction * (quiet - truthful) for fraction in MIXING_FRACTIONS]
        tried = ([loudest], [loudest, quiet], [loudest, quiet, *mixed])
        lowest = results.setdefault(name, dict.fromkeys(DEFENSES, 1.0))
        for defense, forgeries in zip(DEFENSES, tried, strict=True):
            lowest[defense] = min(lowest[defense], *(accuracy(sums, defense) for sums in forgeries))
    return results


def main() -> None:
    """Measure all settings, store them and print the means over seeds."""
    records = []
    for has_public, partition, seed in product((True, False), PARTITIONS, SEEDS):
        setting = {"public": has_public, "partition": partition, "seed": seed}
        for attack, lowest in measure(partition, seed, has_public=has_public).items():
            scores = {defense: round(value, 4) for defense, value in lowest.items()}
            records.append(setting | {"attack": attack} | scores)
    write_results(RESULTS, records)
    table = pd.DataFrame(records).pivot_table(
        list(DEFENSES), "attack", ["public", "partition"], sort=False
    )
    print(table.round(3).to_string())


if __name__ == "__main__":
    main()

"""Check the DP forecast against outcomes: ``python -m benchmarks.quality.forecast``.

Each generator's classifier is fitted to pooled statistics with more and more noise. A class keeps a
part of its noise-free gain in average precision over chance, measured on held-out training samples.
The forecast holds if classes above ``min_class_size`` keep most of it, and those below do not.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd
from sklearn.metrics import average_precision_score

from benchmarks.evidence import Record, write_results
from benchmarks.quality.settings import BOW, data_tables
from benchmarks.suite.cases import CASES, TABLES, Case
from benchmarks.suite.scores import PooledData
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.cache.stages import shared_cache_dir
from fedkd.federation.protocol.sampling import Template
from fedkd.federation.public_facts import generator_features
from fedkd.generators import SENSITIVITY, GeneratorKind, PublicFacts

RESULT = Path(__file__).parents[1] / "results" / "forecast.json"
MAX_SAMPLES = 8000
MAX_CLASSES = 20  # that are scored
NUM_DRAWS = 2
LEAST_NOISE = 0.05  # stands in for none, since hashed words need some
NOISE_MULTIPLIERS = (0.5, 1, 2, 4, 8, 16, 32, 64)
RATIO_BINS = (0, 0.25, 0.5, 1, 2, 4, np.inf)


def _bag_of_words(name: str) -> Case:
    return Case("Texts", BOW, lambda folder, _: data_tables(name, folder))


DATASETS = {
    **{name: CASES[name] for name in ("heart", "gusto", "banking77/minilm", "clinc150/minilm")},
    **{name: CASES[f"{name}/iid"] for name in TABLES},
    **{f"{name}/bow": _bag_of_words(name) for name in ("ag_news", "banking77", "sst2", "snips")},
}


def measure(name: str, folder: Path) -> Iterator[Record]:
    """Yield each class's size relative to the forecast, and the gain that it keeps, by noise."""
    scenario = DATASETS[name].scenario(0, folder, epsilon=1)
    data = PooledData.of(scenario)
    generator = scenario.plan.generator
    assert generator is not None
    rng = np.random.default_rng(0)
    samples = data.train.select(rng.permutation(len(data.train))[:MAX_SAMPLES])
    inputs: Any = samples.inputs
    facts = PublicFacts(data.num_classes, schema=Template.of(inputs).schema)
    if generator.reads_features:
        cache = shared_cache_dir(scenario.run.output_dir)
        inputs = generator_features(scenario.plan, inputs, inputs, cache)
        facts = replace(facts, features=inputs[:1])
    held_out, train = np.split(np.arange(len(samples)), [len(samples) // 4])
    labels = samples.label
    classes = np.intersect1d(labels[held_out], labels[train])[:MAX_CLASSES]
    sizes = np.bincount(labels[train])[classes]
    totals: dict[str, dict[str, Int64Array]] = {}

    def gains(kind: GeneratorKind, noise: float) -> Float64Array:
        key = repr(kind.to_request())
        if key not in totals:
            totals[key] = kind.compute(inputs[train], labels[train], None)
        stddev = noise * SENSITIVITY
        noisy = {array: rng.normal(values, stddev) for array, values in totals[key].items()}
        probs = kind.fit(noisy, stddev).predict_proba(inputs[held_out])
        truths = [labels[held_out] == label for label in classes]
        pairs = zip(truths, probs[:, classes].T, strict=True)
        return np.array([average_precision_score(y, p) - y.mean() for y, p in pairs])

    facts = replace(facts, num_samples=len(train), noise_multiplier=LEAST_NOISE)
    full = gains(generator.from_facts(facts), LEAST_NOISE)
    for noise in NOISE_MULTIPLIERS:
        facts = replace(facts, noise_multiplier=noise)
        kind = generator.from_facts(facts)
        kept = np.mean([gains(kind, noise) for _ in range(NUM_DRAWS)], axis=0) / full
        for size, fraction in zip(sizes, kept.clip(0, 1), strict=True):
            ratio = size / generator.min_class_size(facts)
            yield {"generator": generator.name, "data": name, "ratio": ratio, "kept": fraction}


def summarize(frame: pd.DataFrame) -> pd.DataFrame:
    """Average the kept gain by dataset and by the class size relative to the forecast."""
    bins = pd.cut(frame["ratio"], RATIO_BINS).astype(str)
    return frame.pivot_table("kept", ["generator", "data"], bins).round(2)


if __name__ == "__main__":
    with TemporaryDirectory() as directory:
        records = [record for name in DATASETS for record in measure(name, Path(directory))]
    table = summarize(pd.DataFrame(records))
    print(table.to_string())
    rows = (row.dropna().to_dict() for _, row in table.reset_index().iterrows())
    write_results(RESULT, list(rows))

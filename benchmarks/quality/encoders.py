"""Compare sentence encoders by linear-probe accuracy on frozen embeddings.

    python -m benchmarks.quality.encoders benchmarks/results/encoders.json
    python -m benchmarks.quality.encoders benchmarks/results/encoders.json --table

For each dataset, 1,800 samples are embedded once and split five times into 1,200 for training and
600 for testing. E5 is evaluated with and without the prefix it was trained with. Encoders are
downloaded from the Hugging Face Hub. Cases already in the results file are skipped.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
from sklearn.linear_model import LogisticRegression
from sklearn.preprocessing import normalize

from fedkd._utils.files import read_json, write_json
from fedkd.app.report.formatting import format_interval
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.corpus import load_corpus
from fedkd.metrics.intervals import confidence_interval
from fedkd.models.determinism import single_thread
from fedkd.models.hf.sentence_encoder import load_sentence_encoder

SOURCES = ("sst2", "banking77")
ENCODERS = {
    "all-MiniLM-L6-v2": ("sentence-transformers/all-MiniLM-L6-v2", ""),
    "multilingual MiniLM": ("sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2", ""),
    "e5-small-v2": ("intfloat/e5-small-v2", ""),
    "e5-small-v2, after `query: `": ("intfloat/e5-small-v2", "query: "),
}
NUM_SAMPLES, NUM_TRAIN, NUM_SPLITS = 1800, 1200, 5


def measure(source: str, name: str, prefix: str) -> list[float]:
    """Return the linear-probe accuracy on each random train/test split."""
    dataset = load_corpus(
        DataConfig(source=source, max_samples=NUM_SAMPLES), LabelsConfig(), 0
    ).splits["train"]
    encoder = load_sentence_encoder(name, 128)
    vectors = normalize(encoder.encode([prefix + text for text in dataset.text]))
    accuracies = []
    for seed in range(NUM_SPLITS):
        order = np.random.default_rng(seed).permutation(len(dataset))
        train, test = order[:NUM_TRAIN], order[NUM_TRAIN:]
        head = LogisticRegression(C=30, max_iter=500).fit(vectors[train], dataset.label[train])
        accuracies.append(head.score(vectors[test], dataset.label[test]))
    return accuracies


def table(results: dict[str, list[float]]) -> Iterator[str]:
    """Yield a Markdown table of accuracy by encoder and dataset."""
    yield f"| accuracy | {' | '.join(SOURCES)} |"
    yield "|---|" + "---|" * len(SOURCES)
    for name in ENCODERS:
        accuracies = (results[f"{name}/{source}"] for source in SOURCES)
        cells = (format_interval(confidence_interval(values)) for values in accuracies)
        yield f"| {name} | {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("json", type=Path, help="results file to create or resume")
    parser.add_argument("--table", action="store_true", help="print saved results as Markdown")
    arguments = parser.parse_args()
    results = read_json(arguments.json) if arguments.json.is_file() else {}
    if arguments.table:
        print("\n".join(table(results)))
        return
    for key, encoder in ENCODERS.items():
        for source in SOURCES:
            if f"{key}/{source}" not in results:
                with single_thread():
                    results[f"{key}/{source}"] = measure(source, *encoder)
                write_json(arguments.json, results)
                print(key, source, results[f"{key}/{source}"], flush=True)


if __name__ == "__main__":
    main()

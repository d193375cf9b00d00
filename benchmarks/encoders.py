"""Which sentence encoder to read with: accuracy of a linear head on frozen embeddings.

    FEDKD_DATA=… python -m benchmarks.encoders benchmarks/results/encoders.json
    python -m benchmarks.encoders benchmarks/results/encoders.json --table

Each data set gives 1,800 rows, which are embedded once; five draws learn from 1,200 of them and are
tested on the others. E5 was trained with a word before each text, and reads with and without it.
Encoders come from the Hugging Face hub. What the file holds already is not run again.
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
from fedkd.data.corpus import load_corpus
from fedkd.metrics.intervals import confidence_interval
from fedkd.models.determinism import single_thread
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.report.formatting import format_interval
from fedkd.scenario.config import DataConfig, LabelsConfig

SOURCES = ("sst2", "banking77")
ENCODERS = {
    "all-MiniLM-L6-v2": ("sentence-transformers/all-MiniLM-L6-v2", ""),
    "multilingual MiniLM": ("sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2", ""),
    "e5-small-v2": ("intfloat/e5-small-v2", ""),
    "e5-small-v2, after `query: `": ("intfloat/e5-small-v2", "query: "),
}
ROWS, LEARNED, DRAWS = 1800, 1200, 5


def measure(source: str, name: str, prefix: str) -> list[float]:
    """Return the accuracy of each draw."""
    rows = load_corpus(DataConfig(source=source, max_samples=ROWS), LabelsConfig(), 0).splits[
        "train"
    ]
    encoder = load_sentence_encoder(name, 128)
    vectors = normalize(encoder.encode([prefix + text for text in rows.text]))
    accuracies = []
    for seed in range(DRAWS):
        order = np.random.default_rng(seed).permutation(len(rows))
        learned, tested = order[:LEARNED], order[LEARNED:]
        head = LogisticRegression(C=30, max_iter=500).fit(vectors[learned], rows.label[learned])
        accuracies.append(head.score(vectors[tested], rows.label[tested]))
    return accuracies


def table(results: dict[str, list[float]]) -> Iterator[str]:
    """Yield Markdown: accuracy by encoder and data set."""
    yield f"| accuracy | {' | '.join(SOURCES)} |"
    yield "|---|" + "---|" * len(SOURCES)
    for name in ENCODERS:
        accuracies = (results[f"{name}/{source}"] for source in SOURCES)
        yield f"| {name} | {' | '.join(format_interval(confidence_interval(each)) for each in accuracies)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("json", type=Path, help="where results are and go")
    parser.add_argument("--table", action="store_true", help="print the table of these")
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

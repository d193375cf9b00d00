"""Fine-tuned transformer students with default settings, beside student 0 and the statistics.

Run ``python -m benchmarks.quality.transformer_students [--cases NAME ...] [--seeds N ...]``.

``snips``
    Four label-skewed clients fine-tune BERT-Tiny in anchored rounds, without public data.
``sst2/pool``
    Four clients have DistilBERT, fine-tuned on SST-2, as a ready-made teacher. It is queried on
    sentences that their word counts select from other datasets, and the student is MiniLM. The
    pool's datasets must be in ``FEDKD_DATA``, each as a folder with a ``train.csv``.
``sst2/pool/1-epoch``
    The same with ``student.epochs = 1``, which costs less than half as much.
``sst2/pseudo-texts``
    The same as ``sst2/pool``, without the pool.
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path
from typing import Any

import pandas as pd

from benchmarks.evidence import Record, grid, measure_or_exit
from benchmarks.quality.settings import MINILM, PARTITIONS
from benchmarks.suite.cases import data_dir
from benchmarks.suite.scores import score_fedkd
from fedkd.app.scenario.load import parse_scenario

BERT_TINY = {"model": "transformer", "name": "google/bert_uncased_L-2_H-128_A-2"}
FEW_TEXTS = {
    "data": {"max_samples": 1500},
    "clients": {"count": 4, "partition": PARTITIONS["non-iid"]},
}
RESULTS = Path(__file__).parents[1] / "results" / "transformer_students.json"
OUTPUT_DIR = Path("runs", "transformer_students").absolute()
SEEDS = {
    "snips": (0, 1, 2),
    "sst2/pool": (0,),
    "sst2/pool/1-epoch": (0,),
    "sst2/pseudo-texts": (0,),
}
DISTILBERT = {
    "model": "frozen",
    "name": "distilbert/distilbert-base-uncased-finetuned-sst-2-english",
    "label_map": {"NEGATIVE": "negative", "POSITIVE": "positive"},
}
NUM_PHRASES = 6000  # of SST-2's training set, with about as many words as 3,000 sentences
POOL_DATASETS = ("imdb_sample", "amazon_domains", "ag_news", "dailydialog", "goemotions")
MAX_SENTENCES_PER_DATASET = 20_000
SENTENCE_LENGTHS = range(5, 26)  # in words


def write_pool(file: Path) -> None:
    """Write sentences from reviews, news and conversations, none of which derives from SST."""
    parts = []
    for name in POOL_DATASETS:
        texts = pd.read_csv(data_dir() / name / "train.csv").text.dropna()
        sentences = texts.map(re.compile(r"(?<=[.!?])\s+").split).explode().drop_duplicates()
        sentences = sentences[sentences.str.split().map(len).isin(SENTENCE_LENGTHS)]
        parts.append(sentences.sample(frac=1, random_state=0)[:MAX_SENTENCES_PER_DATASET])
    file.parent.mkdir(parents=True, exist_ok=True)
    pd.concat(parts).to_csv(file, index=False)


def case_tables(case: str) -> dict[str, Any]:
    """Return the data, clients and models of a case, and write its pool if it has one."""
    if case == "snips":
        data = {"source": "snips", **FEW_TEXTS["data"]}
        return FEW_TEXTS | {"data": data, "teacher": BERT_TINY, "student": BERT_TINY}
    transfer = {}
    if case.startswith("sst2/pool"):
        write_pool(OUTPUT_DIR / "pool.csv")
        transfer["pool"] = str(OUTPUT_DIR / "pool.csv")
    schedule = {"epochs": 1} if case.endswith("/1-epoch") else {}
    return {
        "data": {"source": "sst2", "max_samples": NUM_PHRASES, "transfer": transfer},
        "clients": {"count": 4, "partition": {"by": "iid"}},
        "teacher": DISTILBERT,
        "student": {"model": "transformer", "name": MINILM["name"], **schedule},
    }


def measure(case: str, seed: int) -> Record:
    """Run one seed of a case, and score its student, student 0 and the statistics."""
    values = {
        "name": case.replace("/", "-"),
        "seeds": [seed],
        "method": [{"name": "knot"}],
        "run": {"output_dir": str(OUTPUT_DIR), "baselines": False},
    }
    return score_fedkd(parse_scenario(values | case_tables(case)))


def main() -> None:
    """Measure the missing records."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", choices=SEEDS, default=list(SEEDS))
    parser.add_argument("--seeds", nargs="+", type=int)
    args = parser.parse_args()
    keys = [key for case in args.cases for key in grid(case=[case], seed=args.seeds or SEEDS[case])]
    measure_or_exit(RESULTS, keys, measure)


if __name__ == "__main__":
    main()

"""What the benchmark measures, and in which order.

A *case* is a dataset, a partition and the models. A *run* is one way to train on it, and stores one
record per seed. The cases with a target are those of docs/evidence/synthetic.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product

from benchmarks.evidence import Record
from benchmarks.quality import synthetic
from benchmarks.quality.settings import PARTITIONS
from benchmarks.quality.synthetic import BOW, DP, MLP, Case

SEEDS = (0, 1, 2)
SMALL_CNN = {"model": "cnn", "channels": [8]}
BERT_TINY = {"model": "transformer", "name": "google/bert_uncased_L-2_H-128_A-2"}
IID = {"clients": {"count": 10, "partition": PARTITIONS["iid"]}}
FEW_TEXTS = {
    "data": {"max_samples": 1500},
    "clients": {"count": 4, "partition": PARTITIONS["non-iid"]},
}

CASES = synthetic.CASES | {
    "amazon": Case("Amazon reviews", "amazon_domains", BOW),
    "heart_disease/dp": Case("Heart disease, ε = 1", "heart_disease", MLP, tables=DP),
    "flamby": Case("Heart disease, FLamby's split", "flamby", MLP),
    "fashion_mnist/iid": Case("Fashion-MNIST, CNN", "fashion_mnist", SMALL_CNN, tables=IID),
    "fine-tuned": Case("SNIPS, BERT-Tiny", "snips", BERT_TINY, num_public=500, tables=FEW_TEXTS),
}
NATURAL = ("heart_disease", "gusto", "amazon")
LABEL_SKEW = (
    "adult/mlp",
    "banking77/minilm",
    "clinc150/minilm",
    "ag_news/minilm",
    "sst2/minilm",
    "fashion_mnist",
)
ABLATED = ("banking77/minilm", "ag_news/minilm")
MULTI_ROUND = ("ag_news/minilm",)
# The best learning rate varies between label-skewed partitions of few classes. Elsewhere, later
# seeds reuse the hyperparameters of the first.
TUNED_PER_SEED = ("heart_disease", "flamby", "adult/mlp", "ag_news/minilm", "sst2/minilm")
SINGLE_SEED_STAGES = ("fine-tuning", "variants")  # for their cost

_FIRST = tuple(dict.fromkeys((*NATURAL, *synthetic.CASES)))
_WITHOUT_DP = [name for name in _FIRST if "privacy" not in CASES[name].tables]
# Pairs of a case and a run. Each stage is finished for all seeds before the next one starts.
STAGES: dict[str, list[tuple[str, str]]] = {
    "main": [
        ("heart_disease/dp", "synthetic"),
        *product(_FIRST, ("synthetic", "public")),
        *product(_WITHOUT_DP, ("pooled",)),
    ],
    "fedavg": list(product((*NATURAL, *LABEL_SKEW), ("fedavg",))),
    "tables": [
        *product(("flamby",), ("synthetic", "pooled", "fedavg")),
        *product(("heart_disease", "flamby", "gusto"), ("xgboost",)),
    ],
    "ablation": list(product(ABLATED, ("ablation",))),
    "lelp": list(product(("heart_disease", "ag_news/minilm"), ("lelp",))),
    "fine-tuning": list(product(("fine-tuned",), ("synthetic", "public", "pooled", "fedavg"))),
    "variants": [
        *product(("fashion_mnist/iid",), ("public", "pooled", "fedavg")),
        *product(MULTI_ROUND, ("fedprox", "feddf", "ds-fl")),
    ],
}


def is_planned(case: str, run: str) -> bool:
    """Return whether the benchmark has this run of a case."""
    return any((case, run) in stage for stage in STAGES.values())


def planned_runs(
    stages: Sequence[str] = tuple(STAGES), seeds: Sequence[int] = SEEDS
) -> Iterator[Record]:
    """Yield the ``case``, ``run`` and ``seed`` of each record, the most important first."""
    for stage, seed in product(stages, seeds):
        if seed == SEEDS[0] or stage not in SINGLE_SEED_STAGES:
            yield from ({"case": case, "run": run, "seed": seed} for case, run in STAGES[stage])

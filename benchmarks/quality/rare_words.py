"""Measure word probes and accuracy for each value of ``privacy.min_document_frequency``.

python -m benchmarks.quality.rare_words [--seeds N]

The default is chosen on the validation split, which no client or student is trained on.
"""

from __future__ import annotations

import argparse
import string
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from sklearn.metrics import roc_auc_score

import fedkd
from benchmarks.evidence import grid, measure_or_exit
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.corpus import Corpus, load_corpus
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.models.bow.model import BagOfWords
from fedkd.models.training import trainer
from fedkd.models.training.open_set import fit_open_set, predict_odds
from fedkd.models.training.rare_features import drop_rare_features

RESULTS = Path(__file__).parents[1] / "results" / "rare_words.json"
DATASETS = ("ag_news", "banking77")
FREQUENCIES = (1, 2, 3)

NUM_PRIVATE = 800
NUM_PROBES = 1000
NUM_PLANTED = 100


def accuracies(dataset: str, frequency: int, seed: int, corpus: Corpus) -> dict[str, float]:
    """Return the default student's accuracies with ten Dirichlet(0.1) clients."""
    validation = corpus.splits["validation"]
    scenario = {
        "name": "rare-words",
        "seeds": [seed],
        "data": {
            "source": dataset,
            "transfer": {"from": "train", "max_samples": 1500, "num_augmented": 6000},
        },
        "clients": {"count": 10, "partition": {"by": "dirichlet", "alpha": 0.1}},
        "privacy": {"min_document_frequency": frequency},
    }
    with TemporaryDirectory() as folder:
        result = fedkd.run(scenario, {"run.output_dir": folder, "run.baselines": False})
        labels = np.array(corpus.class_names)[validation.label]
        score = result.student.score(list(validation.inputs), labels)
        test = result.metrics["accuracy"].iloc[0]
    return {"validation": float(score), "test": float(test)}


def probe_aucs(train: Samples, frequency: int, seed: int) -> dict[str, float]:
    """Return how well one-word queries find made-up surnames that are each in one record.

    Each surname is compared with an unrelated nonsense word, which also exposes its prefix. The
    queries are part of the open-set model's background, as a coordinator could arrange.
    """
    rng = np.random.default_rng(seed)
    words = ["".join(row) for row in rng.choice([*string.ascii_lowercase], (NUM_PROBES + 1, 9))]
    rows = rng.permutation(len(train))
    private = train.select(rows[:NUM_PRIVATE])
    texts = [f"{t} {words[i]}" if i < NUM_PLANTED else t for i, t in enumerate(private.inputs)]
    public = Texts([*words, *train.inputs[rows[NUM_PRIVATE : 2 * NUM_PRIVATE]]])
    model = BagOfWords()
    inputs = drop_rare_features(model, Texts(texts), frequency)
    teacher = model.build(train.label.max() + 1, seed=seed, fit_inputs=inputs)
    loss = trainer.hard_label_loss(private.label)
    trainer.fit(teacher, inputs, loss, model.without_validation(NUM_PRIVATE), seed=seed)
    probs = trainer.predict_proba(teacher, words)
    open_set = fit_open_set(
        model, Texts(texts), private.label, public, min_document_frequency=frequency, seed=seed
    )
    odds = predict_odds(open_set, words)
    is_planted = np.arange(NUM_PROBES) < NUM_PLANTED
    distance = np.abs(probs[:-1] - np.median(probs, axis=0)).sum(axis=1)
    return {
        "teacher_auc": float(roc_auc_score(is_planted, distance)),
        "open_set_auc": float(roc_auc_score(is_planted, odds[:-1])),
    }


def measure(dataset: str, min_document_frequency: int, seed: int) -> dict[str, float]:
    """Return the probes' AUCs and the student's accuracies."""
    corpus = load_corpus(DataConfig(source=dataset), LabelsConfig(), seed, "validation")
    scores = probe_aucs(corpus.splits["train"], min_document_frequency, seed)
    scores |= accuracies(dataset, min_document_frequency, seed, corpus)
    return {name: round(value, 4) for name, value in scores.items()}


def main() -> None:
    """Measure the missing runs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=2)
    seeds = range(parser.parse_args().seeds)
    keys = grid(seed=seeds, dataset=DATASETS, min_document_frequency=FREQUENCIES)
    measure_or_exit(RESULTS, keys, measure)


if __name__ == "__main__":
    main()

"""Default fine-tuning of MiniLM against the frozen encoder.

Run ``python -m benchmarks.quality.fine_tuning``.

One seed, scored on up to 1,000 test samples. An interrupted run resumes at its last epoch.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import pandas as pd

from fedkd._utils.files import read_json, read_json_or_none, write_json
from fedkd.data.catalog.download import fetch_dataset
from fedkd.models.base import TrainableModel
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training.checkpoints import checkpointing
from fedkd.models.training.trainer import fit, hard_label_loss, predict_proba

RESULTS = Path(__file__).parents[1] / "results" / "fine_tuning.json"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
MODELS = {
    "frozen": EncoderModel(name=MINILM),
    "full": Transformer(name=MINILM),
    "lora": Transformer(name=MINILM, lora_rank=8),
}
CASES = [(dataset, 400, kind) for dataset in ("banking77", "sst2", "snips") for kind in MODELS]
CASES += [("sst2", 2000, "frozen"), ("sst2", 2000, "full")]


def measure(
    dataset: str, size: int, model: TrainableModel, split: str = "test", seed: int = 0
) -> dict[str, Any]:
    """Train on a random sample as a client does, and score on ``split``."""
    folder = fetch_dataset(dataset)
    train, scored = (
        pd.read_csv(folder / f"{name}.csv").sample(frac=1, random_state=seed)[:count]
        for name, count in (("train", size), (split, 1000))
    )
    texts, num_classes = list(train.text), len(read_json(folder / "labels.json"))
    classifier = model.build(num_classes, seed=seed, public_inputs=(), fit_inputs=texts)
    history = fit(classifier, texts, hard_label_loss(train.label.to_numpy()), model, seed=seed)
    correct = predict_proba(classifier, list(scored.text)).argmax(axis=1) == scored.label
    return {
        "accuracy": round(float(correct.mean()), 4),
        "num_scored": len(scored),
        "best_epoch": history.best_epoch,
        "val_loss": [round(loss, 3) for loss in history.val_loss],
    }


def main() -> None:
    """Measure the missing runs."""
    results = read_json_or_none(RESULTS) or {}
    for dataset, size, kind in CASES:
        if (case := f"{dataset}/{size}/{kind}") not in results:
            with checkpointing(Path(gettempdir()) / "fedkd-fine-tuning", partial(str, case)):
                results[case] = measure(dataset, size, MODELS[kind])
            write_json(RESULTS, results)
            print(case, results[case], flush=True)


if __name__ == "__main__":
    main()

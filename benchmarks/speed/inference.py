"""Compare the CPU time of a frozen teacher with a length-sorted Transformers loop.

    python -m benchmarks.speed.inference

Both classify 400 Banking77 texts with MiniLM-L6 and a random head, on one thread and with default
settings. Both are warmed up, and times include tokenization. Each call adds one repetition.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from tempfile import TemporaryDirectory

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from fedkd._utils.files import read_json, write_json
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.corpus import load_corpus
from fedkd.models.teachers.frozen import FrozenTeacher

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
NUM_TEXTS = 400
RESULTS = Path(__file__).parents[1] / "results" / "inference.json"


def main(folder: str) -> None:
    data = DataConfig(source="banking77", max_samples=NUM_TEXTS)
    texts = list(load_corpus(data, LabelsConfig(), 0).splits["train"].text)
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=77)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)

    @torch.inference_mode()
    def loop(texts: list[str], batch_size: int) -> np.ndarray:
        order = np.argsort([len(ids) for ids in tokenizer(texts).input_ids])
        probs = np.empty((len(texts), model.num_labels))
        for rows in np.split(order, range(batch_size, len(texts), batch_size)):
            inputs = tokenizer([texts[i] for i in rows], padding=True, return_tensors="pt")
            probs[rows] = model(**inputs).logits.softmax(dim=1).numpy()
        return probs

    runs = {
        "fedkd": lambda texts: FrozenTeacher(name=folder).predict_raw(texts)[1],
        "transformers, batch 16": lambda texts: loop(texts, 16),
        "transformers, batch 32": lambda texts: loop(texts, 32),
    }
    outputs = {name: run(texts[:40]) for name, run in runs.items()}  # warm-up
    seconds = read_json(RESULTS)["cpu_seconds"] if RESULTS.exists() else {n: [] for n in runs}
    for name, run in runs.items():
        start = time.process_time()
        outputs[name] = run(texts)
        seconds[name].append(round(time.process_time() - start, 2))
    ours, *theirs = map(np.median, seconds.values())
    result = {
        "num_texts": len(texts),
        "cpu_seconds": seconds,
        "ratio_to_fastest": round(float(ours / min(theirs)), 2),
        "max_abs_difference": float(np.ptp(list(outputs.values()), axis=0).max()),
    }
    write_json(RESULTS, result)
    print(result)


if __name__ == "__main__":
    with TemporaryDirectory() as directory:
        main(directory)

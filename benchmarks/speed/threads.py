"""Time MiniLM fine-tuning on Banking77 with ``run.threads`` set to 1 and 2.

python -m benchmarks.speed.threads [--json FILE] [--num-samples N]

This measures wall time, so it needs two idle cores. It takes under a minute.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from statistics import median

from fedkd._utils.files import write_json
from fedkd._utils.runtime import RuntimeConfig, use_runtime
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.corpus import load_corpus
from fedkd.data.samples import Samples
from fedkd.models.determinism import single_thread
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer

MODEL = Transformer(name="sentence-transformers/all-MiniLM-L6-v2", epochs=1)
REPEATS = 3


def time_epoch(data: Samples, num_samples: int, threads: int) -> float:
    """Return the wall time of one epoch and its validation, as a client runs it."""
    texts, loss = data.text[:num_samples], trainer.hard_label_loss(data.label[:num_samples])
    with use_runtime(RuntimeConfig(device="cpu", threads=threads)), single_thread():
        model = MODEL.build(77, seed=0, public_inputs=texts, fit_inputs=texts)
        start = time.perf_counter()
        trainer.fit(model, texts, loss, MODEL, seed=0)
        return time.perf_counter() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--num-samples", type=int, default=145)
    arguments = parser.parse_args()
    size = arguments.num_samples
    data = load_corpus(DataConfig(source="banking77"), LabelsConfig(), 0).splits["train"]
    time_epoch(data, 8, 2)  # warm up
    runs = [{n: time_epoch(data, size, n) for n in (1, 2)} for _ in range(REPEATS)]
    one, two = (median(run[threads] for run in runs) for threads in (1, 2))
    print(f"1 thread: {one:.2f} s, 2 threads: {two:.2f} s, speedup: {one / two:.2f}")
    if arguments.json:
        write_json(arguments.json, {"num_samples": size, "seconds": runs, "speedup": one / two})


if __name__ == "__main__":
    main()

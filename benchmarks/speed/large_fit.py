"""Measure ``fedkd.fit`` on many rows, columns and classes, with ten sites and no baselines.

    python -m benchmarks.speed.large_fit CASE

``start`` stops when the first client is given work. The other cases run to the end. ``banking77``
needs that folder under ``FEDKD_DATA``, and the tables are generated. Times are CPU seconds from the
call, on one thread and without workers.
"""

import argparse
import hashlib
import os
import resource
import sys
import time
import timeit
from contextlib import chdir, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
import pandas as pd
from flwr.app import Message
from threadpoolctl import threadpool_limits

from fedkd import fit
from fedkd.app.engines.inline import handle_message

SHAPES = {  # rows, columns and classes
    "start": (100_000, 50, 2),
    "rows": (500_000, 50, 2),
    "columns": (2_000, 5_000, 2),
    "classes": (20_000, 20, 1_000),
}
NUM_SITES = 10
NUM_INFORMATIVE = 20
OVERRIDES = {"run.baselines": False, "run.threads": 1, "run.n_jobs": 1}


class _Started(BaseException):
    """Ends a run. It is no ``Exception``, which would count as the failure of one client."""


def make_table(num_rows: int, num_columns: int, num_classes: int) -> pd.DataFrame:
    """Draw equally large Gaussian classes that differ in the first ``NUM_INFORMATIVE`` columns."""
    rng = np.random.default_rng(0)
    labels = rng.permutation(num_rows) % num_classes
    values = rng.normal(size=(num_rows, num_columns))
    means = rng.normal(size=(num_classes, NUM_INFORMATIVE)) * (0.3 if num_classes == 2 else 1)
    values[:, :NUM_INFORMATIVE] += means[labels]
    values[:, 0] += values[:, 1] * (labels % 2)
    return pd.DataFrame(values.round(4)).add_prefix("x").assign(label=[f"c{c}" for c in labels])


def measure_start(frame: pd.DataFrame) -> dict[str, Any]:
    """Time ``fit`` until a client gets its first work, and ``pandas.read_csv`` on the table."""

    def stop_at_work(message: Message, *arguments: Any) -> Message | None:
        if message.metadata.message_type != "query.describe":
            raise _Started
        return handle_message(message, *arguments)

    start = time.process_time()
    with patch("fedkd.app.engines.inline.handle_message", stop_at_work), suppress(_Started):
        fit(_split(frame), "label", overrides=OVERRIDES)
    seconds = time.process_time() - start
    frame.to_csv("table.csv", index=False)
    reads = timeit.repeat(lambda: pd.read_csv("table.csv"), timer=time.process_time, number=1)
    return {"cpu_seconds": seconds, "pandas_cpu_seconds": min(reads)}


def measure_run(frame: pd.DataFrame) -> dict[str, Any]:
    """Return what a whole ``fit`` uses, with the student's accuracy and a digest of its outputs."""
    start = time.process_time()
    result = fit(_split(frame), "label", overrides=OVERRIDES)
    seconds = time.process_time() - start
    unit = 1 if sys.platform == "darwin" else 1024
    # Hard links have the same inode, and take their space once.
    sizes = {file.lstat().st_ino: file.lstat().st_size for file in Path().rglob("*")}
    probs = np.asarray(result.student.predict_proba(frame[:100]))
    return {
        "cpu_seconds": seconds,
        "peak_gb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e9,
        "disk_mb": sum(sizes.values()) / 1e6,
        "accuracy": float(result.table["student_accuracy"].iloc[0]),
        "predictions": hashlib.sha256(probs.tobytes()).hexdigest()[:10],
    }


def _split(frame: pd.DataFrame) -> list[pd.DataFrame]:
    return [frame[start::NUM_SITES] for start in range(NUM_SITES)]


def main() -> None:
    """Measure one case in an empty directory."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=[*SHAPES, "banking77"])
    args = parser.parse_args()
    if args.case in SHAPES:
        frame = make_table(*SHAPES[args.case])
    else:
        frame = pd.read_csv(Path(os.environ["FEDKD_DATA"], args.case, "train.csv"))
        frame = frame[["text", "label"]].sample(frac=1, random_state=0)
    os.environ["FEDKD_CACHE"] = ""
    with TemporaryDirectory() as folder, chdir(folder), threadpool_limits(1):
        metrics = measure_start(frame) if args.case == "start" else measure_run(frame)
    shape = {"rows": len(frame), "columns": frame.shape[1] - 1, "classes": frame["label"].nunique()}
    print(shape | metrics)


if __name__ == "__main__":
    main()

"""What the benchmarks behind ``docs/evidence`` share: answers on disk, scores and results."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.metrics.intervals import paired_difference
from fedkd.metrics.scores import accuracy, macro_f1
from fedkd.protocol.predictions import TeacherPredictions


def write_intake(
    folder: Path,
    answers: Sequence[Float64Array],
    sizes: Sequence[float] | Float64Array,
    dtype: str = "float32",
) -> TeacherPredictions:
    """Return teachers' answers, each (rows, labels), as an intake in a new folder.

    Args:
        folder: where it goes.
        answers: probabilities of each teacher.
        sizes: rows that each was trained on.
        dtype: in which the answers cross.
    """
    names = tuple(f"client-{number}" for number in range(len(answers)))
    for name, probs in zip(names, answers, strict=True):
        (folder / name).mkdir(parents=True)
        np.save(folder / name / "probs.npy", probs.astype(dtype))
    return TeacherPredictions(folder, names, *answers[0].shape, np.array(sizes, np.float64))


def scores(probs: AnyArray, truth: Int64Array) -> list[float]:
    """Return accuracy and macro-F1."""
    favourites = probs.argmax(axis=1)
    return [round(float(f(truth, favourites)), 4) for f in (accuracy, macro_f1)]


def difference_text(values: Sequence[float], others: Sequence[float]) -> str:
    """Return the mean of values − others with its interval, in bold if that excludes zero."""
    difference = paired_difference(values, others)
    mark = "**" if difference.excludes_zero else ""
    interval = difference.interval
    return f"{mark}{interval.mean:+.3f} ± {interval.half_width or 0:.3f}{mark}"


def command_line(description: str, output: str) -> argparse.ArgumentParser:
    """Return the arguments of a benchmark that measures seed by seed, or prints its results."""
    parser = argparse.ArgumentParser(description=description.splitlines()[0])
    parser.add_argument("command", choices=("measure", output))
    parser.add_argument("file", type=Path)
    parser.add_argument("--seeds", type=int, default=5)
    return parser


def read_results(file: Path) -> list[dict[str, Any]]:
    """Return what was measured so far, so that a benchmark that was stopped goes on."""
    return json.loads(file.read_text("utf-8")) if file.exists() else []


def write_results(file: Path, results: Sequence[dict[str, Any]]) -> None:
    """Write the results, a line each."""
    lines = ",\n".join(json.dumps(result, ensure_ascii=False) for result in results)
    file.write_text(f"[\n{lines}\n]\n", encoding="utf-8")

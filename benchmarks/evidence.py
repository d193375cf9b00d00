"""Shared helpers for the accuracy benchmarks."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import write_text
from fedkd.federation.protocol.predictions import TeacherPredictions


def write_predictions(
    folder: Path,
    predictions: Sequence[Float64Array],
    sizes: Sequence[float] | Float64Array,
    dtype: str = "float32",
) -> TeacherPredictions:
    """Save teacher predictions in the on-disk layout that the server uses.

    Args:
        folder: Output directory.
        predictions: Class probabilities of each teacher, shape (num_samples, num_classes).
        sizes: Number of training samples of each teacher.
        dtype: Storage dtype, which simulates the precision of the upload.
    """
    names = tuple(f"client-{index}" for index in range(len(predictions)))
    for name, probs in zip(names, predictions, strict=True):
        (folder / name).mkdir(parents=True)
        np.save(folder / name / "probs.npy", probs.astype(dtype))
    return TeacherPredictions(folder, names, *predictions[0].shape, np.array(sizes, np.float64))


def command_line(description: str, output: str) -> argparse.ArgumentParser:
    """Build a parser with a ``measure`` command and a reporting command named ``output``."""
    parser = argparse.ArgumentParser(description=description.splitlines()[0])
    parser.add_argument("command", choices=("measure", output))
    parser.add_argument("file", type=Path)
    parser.add_argument("--seeds", type=int, default=5)
    return parser


def read_results(file: Path) -> list[dict[str, Any]]:
    """Load existing results, if any, so that an interrupted benchmark can resume."""
    return json.loads(file.read_text("utf-8")) if file.exists() else []


def write_results(file: Path, results: Sequence[dict[str, Any]]) -> None:
    """Write the results as a JSON array with one record per line."""
    lines = ",\n".join(json.dumps(result, ensure_ascii=False) for result in results)
    write_text(file, f"[\n{lines}\n]\n")

"""Compare the epoch time of KNOT with ten teachers to that of cross-entropy.

    python benchmarks/speed/epoch.py --quick --json benchmarks/results/epoch.json

The student is a bag-of-words model on real texts. Teacher predictions are synthetic softmax outputs
peaked at the true class. Times are single-thread CPU time, interleaved in one process.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd.data.catalog.download import fetch_dataset

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import csv  # noqa: E402
import tempfile  # noqa: E402
from collections.abc import Callable, Sequence  # noqa: E402
from typing import Any, cast  # noqa: E402

import numpy as np  # noqa: E402
import torch  # noqa: E402
from sklearn.feature_extraction.text import TfidfVectorizer  # noqa: E402

from benchmarks.speed.problems import arguments, machine, report, timed  # noqa: E402
from fedkd.app.scenario.config import LabelsConfig  # noqa: E402
from fedkd.data.label_space import build_label_space  # noqa: E402
from fedkd.federation.protocol.predictions import TeacherPredictions  # noqa: E402
from fedkd.methods.base import Method  # noqa: E402
from fedkd.methods.baselines import CrossEntropy  # noqa: E402
from fedkd.methods.knot import KNOT  # noqa: E402
from fedkd.models.bow.model import BagOfWords  # noqa: E402
from fedkd.models.training import trainer  # noqa: E402
from fedkd.transport.ground_cost import LabelSpace  # noqa: E402

NUM_SAMPLES, TEACHERS, EPOCHS, REPEATS = 4000, 10, 3, 5
NOISE, PEAK, MAX_RATIO = 1.5, 4.0, 1.5


def read_texts(name: str) -> tuple[list[str], Int64Array, list[str]]:
    """Return the texts, labels and class names of a random training subset."""
    file = fetch_dataset(name) / "train.csv"
    with file.open(encoding="utf-8", newline="") as lines:
        table = list(csv.DictReader(lines))
    order = np.random.default_rng(0).permutation(len(table))[:NUM_SAMPLES]
    picked = [table[i] for i in order]
    names = sorted({row["label"] for row in table})
    label = np.array([names.index(row["label"]) for row in picked])
    return [row["text"] for row in picked], label, names


def embed(names: Sequence[str]) -> FloatArray:
    """Embed class names as TF-IDF character n-grams, so that no sentence encoder is needed."""
    grams = TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 4)).fit_transform(names)
    return cast(FloatArray, np.asarray(grams.todense()))


def make_predictions(folder: Path, label: Int64Array, num_classes: int) -> TeacherPredictions:
    rng = np.random.default_rng(1)
    names = tuple(f"client-{k}" for k in range(TEACHERS))
    for name in names:
        logits = NOISE * rng.normal(size=(len(label), num_classes))
        logits[np.arange(len(label)), label] += PEAK
        (folder / name).mkdir()
        probs = torch.softmax(torch.as_tensor(logits), 1).numpy().astype(np.float16)
        np.save(folder / name / "probs.npy", probs)
    return TeacherPredictions(
        folder, names, len(label), num_classes, rng.integers(100, 900, TEACHERS) * 1.0
    )


def measure(name: str, spaces: Sequence[LabelSpace]) -> list[dict[str, Any]]:
    texts, label, names = read_texts(name)
    model = BagOfWords(epochs=EPOCHS, patience=EPOCHS)
    student = model.build(len(names), seed=0, public_inputs=texts, fit_inputs=texts)
    inputs = student.featurize(texts)
    initial_state = {key: value.clone() for key, value in student.module.state_dict().items()}

    def epochs(method: Method, store: TeacherPredictions, space: LabelSpace) -> Callable[[], Any]:
        targets = method.build_targets(store, space)

        def run() -> None:
            student.module.load_state_dict(initial_state)
            trainer.fit(
                student, inputs, lambda z, indices: method.loss(z, targets, indices), model, seed=0
            )

        return run

    with tempfile.TemporaryDirectory() as directory:
        store = make_predictions(Path(directory), label, len(names))
        runs = {"cross-entropy": epochs(CrossEntropy(), store, spaces[0])}
        for space in spaces:
            for objective in ("sum", "mixture"):
                run = epochs(KNOT(objective=objective), store, space)
                runs[f"knot/{objective}, {space.geometry}"] = run
        elapsed: dict[str, list[float]] = {key: [] for key in runs}
        for repeat in range(REPEATS + 1):
            for key, run in runs.items():
                epoch_time = timed(run) / EPOCHS
                elapsed[key] += [epoch_time] if repeat else []
    medians = {key: float(np.median(values)) for key, values in elapsed.items()}
    return [
        {
            "case": f"{name}, {len(label)} samples, {len(names)} classes, {TEACHERS} teachers",
            "solver": key,
            "milliseconds": round(epoch_time, 2),
            "ratio": round(epoch_time / medians["cross-entropy"], 3),
            "gradient_error": None,
            "target": _target(key, epoch_time / medians["cross-entropy"]),
        }
        for key, epoch_time in medians.items()
    ]


def _target(key: str, ratio: float) -> str:
    if key == "cross-entropy":
        return ""
    return f"ratio < {MAX_RATIO}: {'met' if ratio < MAX_RATIO else 'MISSED'}"


def main(command_line: Sequence[str] | None = None) -> None:
    options = arguments(__doc__).parse_args(command_line)
    torch.set_num_threads(1)
    machine_info = machine()
    stars = [str(i) for i in read_texts("amazon_stars")[2]]
    line = tuple(range(len(stars)))
    rows = measure(
        "amazon_stars",
        [
            build_label_space(LabelsConfig(geometry="ordinal", values=line), stars),
            build_label_space(LabelsConfig(geometry="hybrid", values=line), stars),
        ],
    )
    intents = read_texts("banking77")[2]
    named = build_label_space(LabelsConfig(geometry="embedding"), intents, embed=embed)
    rows += measure("banking77", [named])
    report(rows, machine_info, options.json)


if __name__ == "__main__":
    main()

"""Calibration without labels, and the balanced rule, with the defaults. See docs/calibration.md.

``python -m benchmarks.quality.default_calibration [PATTERN ...]`` measures the missing seeds and
updates that page. Patterns such as ``'gusto/*'`` select cases. GUSTO needs the files that
``benchmarks.quality.synthetic`` describes.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from fnmatch import fnmatch
from itertools import product
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from sklearn.metrics import brier_score_loss

from benchmarks.evidence import read_results, write_results
from benchmarks.quality.settings import DATASETS, MINILM
from benchmarks.quality.synthetic import (
    BOOSTING,
    BOW,
    MLP,
    SEEDS,
    Case,
    build_scenario,
    pooled_risks,
)
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_arrays, write_text
from fedkd.app.experiment.runner import run_scenario
from fedkd.app.report.results import read_result
from fedkd.calibration import Calibration
from fedkd.metrics.calibration import expected_calibration_error
from fedkd.metrics.scores import macro_f1

RESULTS = Path(__file__).parents[1] / "results" / "default_calibration.json"
PAGE = Path(__file__).parents[2] / "docs" / "calibration.md"
MAX_RATE_ERROR = 0.1
MAX_BRIER_EXCESS = 0.001
MAX_F1_LOSS = 0.01
MAX_ECE = 0.1
# These had no part in choosing any setting for DP.
UNSEEN = {"20newsgroups": "20 Newsgroups", "m10": "M10", "goemotions": "GoEmotions"}
_TABLE = re.compile(r"(?<=<!-- results -->\n).*(?=<!-- end -->)", re.DOTALL)


def _cases() -> Iterator[tuple[str, Case]]:
    """Yield each case by ``dataset/setting/transfer``. Its ``target`` is not used."""

    def both(name: str, title: str, model: Any, **tables: Any) -> Iterator[tuple[str, Case]]:
        dataset = name.partition("/")[0]
        num_public = 2000 if dataset == "gusto" else 1500
        for transfer in ("synthetic", "public"):
            case = Case(f"{title}, {transfer}", dataset, model, (None, 0), num_public, tables)
            yield f"{name}/{transfer}", case

    yield from both("gusto/mlp", "GUSTO, MLP teachers", MLP)
    yield from both("gusto/boosting", "GUSTO, boosting teachers", MLP, teacher=BOOSTING)
    yield from both("gusto/dp-1", "GUSTO, ε = 1", MLP, privacy={"epsilon": 1.0})
    for name, epsilon in product(("banking77", "clinc150"), (1.0, 3.0)):
        title = f"{DATASETS[name].title}, ε = {epsilon:g}"
        secure = {"epsilon": epsilon, "secure_aggregation": True}
        yield from both(f"{name}/dp-{epsilon:g}", title, MINILM, privacy=secure)
        sgd = {"epsilon": epsilon, "mechanism": {"name": "dp-sgd"}}
        _, public = both(f"{name}/dp-sgd-{epsilon:g}", f"{title}, DP-SGD", MINILM, privacy=sgd)
        yield public
    secure = {"epsilon": 3.0, "secure_aggregation": True}
    for name, title in UNSEEN.items():
        synthetic, _ = both(f"{name}/dp-3", f"{title}, bag of words, ε = 3", BOW, privacy=secure)
        yield synthetic
    synthetic, _ = both("m10/minilm-dp-3", "M10, ε = 3", MINILM, privacy=secure)
    sgd = {"epsilon": 3.0, "mechanism": {"name": "dp-sgd"}}
    _, public = both("m10/dp-sgd-3", "M10, ε = 3, DP-SGD", MINILM, privacy=sgd)
    yield from (synthetic, public)
    for name, dataset in DATASETS.items():
        synthetic, public = both(f"{name}/plain", dataset.title, dataset.model)
        yield from [public] if name == "fashion_mnist" else [synthetic, public]


CASES = dict(_cases())


def score(probs: Float64Array, y_true: Int64Array) -> dict[str, float]:
    """Return the ECE and macro-F1 and, for two classes, predicted over observed and Brier score."""
    scores = {
        "ece": expected_calibration_error(probs, y_true),
        "macro_f1": macro_f1(y_true, probs.argmax(axis=1)),
    }
    if probs.shape[1] == 2:
        scores["rate"] = float(probs[:, 1].mean() / y_true.mean())
        scores["brier"] = float(brier_score_loss(y_true, probs[:, 1]))
    return scores


def measure(name: str, seed: int, folder: Path) -> dict[str, float]:
    """Run one seed. Undoing the saved calibration gives the scores "before" it."""
    case = CASES[name]
    scenario = build_scenario(case, seed, folder, public=name.endswith("/public"))
    run = scenario.run.model_copy(update={"baselines": False})
    result = read_result(run_scenario(scenario.model_copy(update={"run": run})).seeds[0])
    ((key, metrics),) = result.methods.items()
    student = result.folder.student(key)
    probs = read_arrays(student / "predictions.npz")["test"].astype(np.float64)
    y_true = read_arrays(result.folder.test_labels)["test"].astype(np.int64)
    before = score(Calibration.load(student).inverse().apply(probs), y_true)
    scores = score(probs, y_true) | {f"{metric}_before": value for metric, value in before.items()}
    scores["balanced_macro_f1"] = metrics["balanced_macro_f1"]
    if case.dataset == "gusto" and "privacy" not in case.tables:
        scores["pooled_brier"] = float(brier_score_loss(*pooled_risks(scenario, seed)))
    return {metric: round(value, 4) for metric, value in scores.items()}


def missed_targets(case: Case, means: dict[str, float]) -> list[str]:
    """Return the names of the targets that a case misses."""
    misses = {"macro-F1": means["balanced_macro_f1"] < means["macro_f1_before"] - MAX_F1_LOSS}
    if case.dataset == "gusto":
        misses["rate"] = abs(means["rate"] - 1) > MAX_RATE_ERROR
        misses["Brier"] = means["brier"] > means.get("pooled_brier", 1) + MAX_BRIER_EXCESS
    elif "privacy" in case.tables:
        misses["ECE"] = means["ece"] > MAX_ECE
    return [name for name, is_missed in misses.items() if is_missed]


def render() -> str:
    """Return the page with the means of the stored results."""
    results = read_results(RESULTS)
    header = "Seeds | Predicted / observed | Brier (pooled) | ECE | Macro-F1, balanced | Met"
    lines = [f"| | {header} |", "|---" * 7 + "|"]
    for name, case in CASES.items():
        runs = [run for run in results if run["case"] == name]
        if not runs:
            lines.append(f"| {case.title} | 0 | – | – | – | – | not measured |")
            continue
        means = {key: fmean(run[key] for run in runs) for key in runs[0] if key != "case"}
        rate = f"{means['rate_before']:.2f} → {means['rate']:.2f}" if "rate" in means else "–"
        brier = f"{means['brier']:.4f}" if "brier" in means else "–"
        brier += f" ({means['pooled_brier']:.4f})" if "pooled_brier" in means else ""
        ece = f"{means['ece_before']:.3f} → {means['ece']:.3f}"
        f1 = f"{means['macro_f1_before']:.3f} → {means['balanced_macro_f1']:.3f}"
        missed = missed_targets(case, means)
        verdict = f"**no** ({', '.join(missed)})" if missed else "yes"
        lines.append(
            f"| {case.title} | {len(runs)} | {rate} | {brier} | {ece} | {f1} | {verdict} |"
        )
    return _TABLE.sub("\n".join([*lines, ""]), PAGE.read_text(encoding="utf-8"))


def main() -> None:
    """Measure one seed of every case before the next seed, saving after each run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("patterns", nargs="*", metavar="PATTERN", default=["*"])
    parser.add_argument("--seeds", nargs="*", type=int, default=SEEDS)
    args = parser.parse_args()
    names = [name for pattern in args.patterns for name in CASES if fnmatch(name, pattern)]
    if not names:
        parser.error(f"No case matches. The cases are: {', '.join(CASES)}")
    for seed, name in product(args.seeds, names):
        if any((run["case"], run["seed"]) == (name, seed) for run in read_results(RESULTS)):
            continue
        with TemporaryDirectory() as folder:
            record = {"case": name, "seed": seed, **measure(name, seed, Path(folder))}
        print(record, flush=True)
        results = [*read_results(RESULTS), record]
        write_results(RESULTS, sorted(results, key=lambda run: (run["case"], run["seed"])))
    write_text(PAGE, render())


if __name__ == "__main__":
    main()

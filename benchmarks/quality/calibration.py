"""Measure student confidence and accuracy with and without calibration on labeled data.

    python -m benchmarks.quality.calibration measure benchmarks/results/calibration.json
    python -m benchmarks.quality.calibration table benchmarks/results/calibration.json

Each case runs with ``server.calibrate`` on and off. There are five non-IID clients, and the server
calibrates on 250 of its 1,000 labeled samples. Cases already in the results file are skipped.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

import fedkd
from benchmarks.evidence import command_line, grid, measure_or_exit, read_results
from fedkd._utils.files import read_json, read_rows
from fedkd.app.report.formatting import format_interval
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.intervals import confidence_interval

CASES = (
    *("ag_news", "amazon_stars", "banking77", "clinc150"),
    *("m10", "meld", "sick_nli", "snips", "sst2", "sst5"),
)
COLUMNS = {
    "accuracy": "accuracy",
    "confidence": "confidence, uncalibrated",
    "confidence_calibrated": "confidence, calibrated",
    "nll": "NLL, uncalibrated",
    "nll_calibrated": "NLL, calibrated",
}


def run(name: str, seed: int, *, calibrate: bool) -> dict[str, float]:
    """Train a student and return its accuracy, mean confidence and negative log-likelihood."""
    with tempfile.TemporaryDirectory() as folder:
        scenario = parse_scenario(
            {
                "name": name,
                "seeds": [seed],
                "data": {
                    "source": name,
                    "max_samples": 6000,
                    "transfer": {"from": "train", "max_samples": 2000},
                },
                "clients": {"count": 5, "partition": {"by": "dirichlet", "alpha": 0.5}},
                "server": {
                    **{"max_samples": 1000, "use_as_teacher": False, "warm_start": False},
                    "calibrate": calibrate,
                },
                "method": [{"name": "cross-entropy"}],
                "run": {"output_dir": folder, "baselines": False},
            }
        )
        run_folder: RunDirectory = fedkd.run(scenario).seeds[0]
        (scores,) = read_json(run_folder.result)["methods"].values()
        texts = read_rows(run_folder.public / "test.jsonl")["text"]
        probs = fedkd.load_student(run_folder.root).predict_proba(texts)
    confidence = float(probs.max(axis=1).mean())
    return {"accuracy": scores["accuracy"], "confidence": confidence, "nll": scores["nll"]}


def measure(data: str, seed: int) -> dict[str, Any]:
    """Return the metrics before and after calibration for one dataset and seed."""
    before, after = (run(data, seed, calibrate=enabled) for enabled in (False, True))
    return before | {f"{key}_calibrated": after[key] for key in ("confidence", "nll")}


def table(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield a Markdown table with one row per dataset."""
    yield f"| data | {' | '.join(COLUMNS.values())} |"
    yield "|---|" + "---|" * len(COLUMNS)
    for name in CASES:
        runs = [run for run in results if run["data"] == name]
        cells = (
            format_interval(confidence_interval([run[key] for run in runs])) for key in COLUMNS
        )
        yield f"| {name} | {' | '.join(cells)} |"
    before, after = (
        np.mean([abs(run["accuracy"] - run[key]) for run in results])
        for key in ("confidence", "confidence_calibrated")
    )
    yield f"\nMean |confidence − accuracy|: {before:.2f} uncalibrated, {after:.2f} calibrated."


def main() -> None:
    arguments = command_line(__doc__, "table").parse_args()
    if arguments.command == "table":
        print(*table(read_results(arguments.file)), sep="\n")
    else:
        measure_or_exit(arguments.file, grid(seed=range(arguments.seeds), data=CASES), measure)


if __name__ == "__main__":
    main()

"""How sure students are of the labels that they choose, and how often these are right.

    FEDKD_DATA=… python -m benchmarks.calibration measure benchmarks/results/calibration.json
    python -m benchmarks.calibration table benchmarks/results/calibration.json

Each run is made twice, with ``server.calibrate`` and without. Five clients have unlike shares of
the labels, the server 1,000 labeled rows, of which 250 calibrate. What the file holds already is
not run again.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

import fedkd
from benchmarks.evidence import command_line, read_results, write_results
from fedkd._utils.files import read_json, read_rows
from fedkd.metrics.intervals import confidence_interval
from fedkd.report.formatting import format_interval
from fedkd.run_directory import RunDirectory
from fedkd.scenario.load import parse_scenario

CASES = (
    *("ag_news", "amazon_stars", "banking77", "clinc150", "goemotions"),
    *("m10", "meld", "sick_nli", "snips", "sst2", "sst5", "20newsgroups"),
)
COLUMNS = {
    "right": "right",
    "sure": "sure, as it was",
    "sure now": "sure, calibrated",
    "nll": "−log s, as it was",
    "nll now": "−log s, calibrated",
}


def run(name: str, seed: int, *, calibrate: bool) -> dict[str, float]:
    """Return how often a student is right, how sure it is, and its mean −log s of the truth."""
    with tempfile.TemporaryDirectory() as folder:
        scenario = parse_scenario(
            {
                "name": name,
                "seeds": [seed],
                "data": {"source": name, "max_samples": 6000, "transfer": {"max_samples": 2000}},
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
        probs = fedkd.load_student(run_folder.root).predict(texts).probabilities
    sure = float(probs.max(axis=1).mean())
    return {"right": scores["accuracy"], "sure": sure, "nll": scores["nll"]}


def measure(name: str, seed: int) -> dict[str, Any]:
    """Return the figures of one data set and seed."""
    before, after = (run(name, seed, calibrate=asked) for asked in (False, True))
    assert abs(before["right"] - after["right"]) < 1e-3, "it chooses the same labels"
    return {
        **{"data": name, "seed": seed, **before},
        **{f"{key} now": after[key] for key in ("sure", "nll")},
    }


def table(results: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield Markdown, a line a data set."""
    yield f"| data | {' | '.join(COLUMNS.values())} |"
    yield "|---|" + "---|" * len(COLUMNS)
    for name in CASES:
        runs = [run for run in results if run["data"] == name]
        cells = (
            format_interval(confidence_interval([run[key] for run in runs])) for key in COLUMNS
        )
        yield f"| {name} | {' | '.join(cells)} |"
    before, after = (
        np.mean([abs(run["right"] - run[key]) for run in results]) for key in ("sure", "sure now")
    )
    yield f"\nThe two are {before:.2f} apart as it was, {after:.2f} calibrated."


def main() -> None:
    arguments = command_line(__doc__, "table").parse_args()
    results = read_results(arguments.file)
    if arguments.command == "table":
        print(*table(results), sep="\n")
        return
    done = {(run["data"], run["seed"]) for run in results}
    for seed in range(arguments.seeds):
        for name in CASES:
            if (name, seed) not in done:
                results.append(measure(name, seed))
                write_results(arguments.file, results)


if __name__ == "__main__":
    main()

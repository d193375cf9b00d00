"""Measure membership leakage against accuracy by rounds, and update reports/leakage.md.

python -m benchmarks.quality.round_leakage [--data NAME ...] [--settings NAME ...] [--seeds N]

Each row is a run of its own, because the noise under DP depends on the number of rounds.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.evidence import Record, grid, measure_missing, read_results
from benchmarks.quality.leakage import PAGE
from benchmarks.quality.round_leakage import attacks
from benchmarks.quality.settings import MINILM, MLP, PARTITIONS, data_tables
from fedkd._utils.files import write_text
from fedkd._utils.progress import disable_progress
from fedkd.app.run.runner import open_engine, run_seed
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import read_result

RESULTS = Path(__file__).parents[2] / "results" / "round_leakage.json"
TITLES = {"heart_disease": "Heart", "banking77": "Banking77"}
ROUNDS = (1, 3, 5)
NUM_CLIENTS = 3
NUM_TEXTS = 3000
NUM_QUERIES = 4000
# Members per client. Each candidate of a forgery needs a class or a student of its own.
MAX_MEMBERS = 400
MAX_FORGED_MEMBERS = 70
MAX_CRAFTED_MEMBERS = 15
VOTES = {"secure_aggregation": True}
SETTINGS: Mapping[str, dict[str, Any]] = {
    "per client": {},
    "secure aggregation": {"secure_aggregation": True},
    "epsilon=8": {"epsilon": 8, **VOTES},
    "epsilon=1": {"epsilon": 1, **VOTES},
}


def build_scenario(data: str, setting: str, rounds: int, seed: int, folder: Path) -> Scenario:
    """Return IID clients without public data, so that any of them is typical of the others."""
    table = data_tables(data, folder)["data"] | {"test_size": 0.3}
    model = MLP
    if data == "banking77":
        table["max_samples"] = NUM_TEXTS
        model = MINILM
    return parse_scenario(
        {
            "name": "leakage",
            "seeds": [seed],
            "data": table | {"transfer": {"from": "synthetic", "max_samples": NUM_QUERIES}},
            "clients": {"count": NUM_CLIENTS, "partition": PARTITIONS["iid"]},
            "teacher": model,
            "student": model,
            "privacy": SETTINGS[setting],
            "algorithm": {"rounds": rounds}
            | ({"bounded": False} if setting == "per client" else {}),
            "method": [{"name": "knot"}],
            "run": {"output_dir": str(folder / "runs"), "baselines": False, "seeded_noise": True},
        }
    )


@dataclass
class Benchmark:
    """Measures rows in ``folder``, and remembers the attacks that rows share."""

    folder: Path
    forgeries: dict[tuple[str, int], Record] = field(default_factory=dict)

    def measure(self, data: str, setting: str, rounds: int, seed: int) -> Record:
        """Return the student's accuracy and the AUC of each attack."""
        run = self._run(data, setting, rounds, seed)
        result = read_result(run)
        (scores,) = result.methods.values()
        record = {
            "accuracy": round(scores["accuracy"], 4),
            "answered": result.num_rounds,
            "honest": attacks.attack_transcript(attacks.Game(run, MAX_MEMBERS)),
        }
        if "epsilon" in SETTINGS[setting]:
            return record
        return record | {name: aucs[setting] for name, aucs in self._forge(data, seed).items()}

    def _run(self, data: str, setting: str, rounds: int, seed: int) -> RunDirectory:
        scenario = build_scenario(data, setting, rounds, seed, self.folder)
        with open_engine(scenario) as grid_for:
            return run_seed(scenario, seed, grid_for)

    def _forge(self, data: str, seed: int) -> Record:
        """Attack with forgeries, which need only the first round of any job."""
        if (data, seed) not in self.forgeries:
            run = self._run(data, "per client", 1, seed)
            self.forgeries[data, seed] = {
                "forged": attacks.attack_forged_generator(attacks.Game(run, MAX_FORGED_MEMBERS)),
                "crafted": attacks.attack_validation(attacks.Game(run, MAX_CRAFTED_MEMBERS)),
            }
        return self.forgeries[data, seed]


def compare(runs: Sequence[Record]) -> dict[str, float]:
    """Return one row's means over seeds. Rows with DP have no forgeries."""
    keys = ("accuracy", "answered", "honest", "forged", "crafted")
    return {key: fmean(run[key] for run in runs) for key in keys if key in runs[0]}


def rows(results: Sequence[Record]) -> dict[tuple[str, str, int], dict[str, float]]:
    """Return :func:`compare` for each measured combination of data, setting and rounds."""
    found = {}
    for key in grid(data=TITLES, setting=SETTINGS, rounds=ROUNDS):
        if runs := [run for run in results if key.items() <= run.items()]:
            found[key["data"], key["setting"], key["rounds"]] = compare(runs)
    return found


def table(results: Sequence[Record]) -> str:
    """Tabulate the stored rows."""
    lines = [
        "| Data | Setting | Rounds (answered) | Accuracy | Honest job | Forged generator "
        "| Crafted student |",
        "|---|---|---|---|---|---|---|",
    ]
    for (data, setting, rounds), means in rows(results).items():
        cells = [TITLES[data], setting.replace("epsilon=", "ε = ")]
        cells += [f"{rounds} ({means['answered']:.2g})", f"{means['accuracy']:.3f}"]
        for key in ("honest", "forged", "crafted"):
            cells.append(f"{means[key]:.2f}" if key in means else "–")
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def render() -> str:
    """Return the page with its table replaced by that of the stored results."""
    text = table(read_results(RESULTS))
    return re.sub(r"(?m)^\| Data \| Setting .*(\n\|.*)*", lambda _: text, PAGE.read_text("utf-8"))


def main() -> None:
    """Measure the missing rows, and update the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", nargs="+", choices=TITLES, default=TITLES)
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=SETTINGS)
    parser.add_argument("--seeds", type=int, default=1)
    options = parser.parse_args()
    keys = grid(
        data=options.data, seed=range(options.seeds), rounds=ROUNDS, setting=options.settings
    )
    with TemporaryDirectory() as name, disable_progress():
        failed = measure_missing(RESULTS, keys, Benchmark(Path(name)).measure)
    write_text(PAGE, render())
    if failed:
        raise SystemExit(f"These measurements failed: {failed}")


if __name__ == "__main__":
    main()

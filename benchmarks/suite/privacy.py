"""Compare the default under DP with the statistics alone, at the same ε and without public data.

Run ``python -m benchmarks.suite.privacy [--seeds 0 1 2] [--epsilons 8] [--cases PATTERN ...]``.
All runs use secure aggregation. Finished ones are skipped, and the table shows all that are stored.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

from benchmarks.evidence import Record, grid, measure_or_exit, read_results
from benchmarks.suite.cases import CASES, TABLES
from benchmarks.suite.scores import score_fedkd
from fedkd._utils.progress import disable_progress
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import read_result

RESULTS = Path(__file__).parents[1] / "results" / "private_votes.json"
SKEWED_TABLES = tuple(f"{name}/skew" for name in TABLES)
NAMES = ("banking77/minilm", "gusto", "heart", *SKEWED_TABLES)
EPSILONS = (8.0, 3.0, 1.0)
METRICS = ("accuracy", "nll", "auroc", "ece", "predicted_observed")


def measure(case: str, epsilon: float, seed: int) -> Record:
    """Score the default student, and one from the statistics with the whole budget."""
    with TemporaryDirectory() as folder, disable_progress():
        scenario = CASES[case].scenario(seed, Path(folder), epsilon)
        default = score_fedkd(scenario)["student"]
        result = read_result(RunDirectory(scenario.folder(seed)))
        alone = default
        if result.statistics_share < 1:
            values = scenario.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
            values["privacy"]["statistics_only"] = True
            alone = score_fedkd(parse_scenario(values))["student"]
    return {
        "has_teachers": result.has_teachers,
        "statistics_share": result.statistics_share,
        "default": default,
        "statistics": alone,
    }


def format_table(records: Sequence[Record]) -> str:
    """Return a Markdown table of means over seeds. Each cell is "default / statistics alone"."""
    rows = defaultdict(list)
    for record in records:
        rows[record["epsilon"], record["case"]].append(record)
    for epsilon in {record["epsilon"] for record in records}:
        tables = [rows.get((epsilon, name), []) for name in SKEWED_TABLES]
        seeds = set.intersection(*({record["seed"] for record in runs} for runs in tables))
        if seeds:
            complete = [record for runs in tables for record in runs if record["seed"] in seeds]
            rows[epsilon, "**mean of the tables**"] = complete
    header = ["ε", "Case", "Runs with votes", "Gain in accuracy", *METRICS]
    lines = [header, ["---"] * len(header)]
    for (epsilon, case), runs in sorted(rows.items()):
        gain = fmean(run["default"]["accuracy"] - run["statistics"]["accuracy"] for run in runs)
        scores = [
            " / ".join(
                f"{fmean(r[side][name] for r in runs):.3f}" for side in ("default", "statistics")
            )
            for name in METRICS
        ]
        count = f"{sum(run['has_teachers'] for run in runs)} of {len(runs)}"
        lines.append([f"{epsilon:g}", case, count, f"{gain:+.3f}", *scores])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main() -> None:
    """Measure what is missing, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, nargs="*", default=[0, 1, 2])
    parser.add_argument("--epsilons", type=float, nargs="+", default=EPSILONS)
    parser.add_argument("--cases", nargs="+", default=NAMES, help="patterns such as 'car/skew'")
    arguments = parser.parse_args()
    cases = [name for name in CASES if any(fnmatch(name, pattern) for pattern in arguments.cases)]
    keys = grid(seed=arguments.seeds, epsilon=arguments.epsilons, case=cases)
    measure_or_exit(RESULTS, keys, measure)
    print(format_table(read_results(RESULTS)))


if __name__ == "__main__":
    main()

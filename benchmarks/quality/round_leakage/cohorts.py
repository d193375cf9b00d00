"""Measure membership leakage in cohorts of 120 rows at three sites.

python -m benchmarks.quality.round_leakage.cohorts [--cohorts credit_g arcene] [--seeds 0 1 2]
"""

from __future__ import annotations

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd

import fedkd
from benchmarks.quality.round_leakage import attacks
from benchmarks.suite.cohorts import split
from fedkd.generators import TableKind

NUM_SITES = 3
NUM_MEMBERS = 120
NUM_ROWS = 200  # The others are the non-members.


def measure(cohort: str, seed: int) -> float:
    """Return the AUC of an honest server's attack. ``fedkd audit`` needs larger sites."""
    data = split(f"{cohort}/equal", seed)
    rows = pd.concat([*data.sites, data.test]).sort_index()[:NUM_ROWS]
    with TemporaryDirectory() as folder:
        overrides = {
            "seeds": [seed],
            "data.test_size": 1 - NUM_MEMBERS / NUM_ROWS,
            "run.baselines": False,
            "run.output_dir": str(Path(folder, "runs")),
        }
        sites = [rows[start::NUM_SITES] for start in range(NUM_SITES)]
        (run,) = fedkd.fit(sites, label="label", overrides=overrides, progress=False).seeds
        has_statistics = run.statistic(TableKind.statistic).is_file()
        site_weights = [NUM_MEMBERS / NUM_SITES / 100] if has_statistics else []
        return attacks.attack_transcript(attacks.Game(run, NUM_ROWS), site_weights)


def main() -> None:
    """Print a line for each cohort and seed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cohorts", nargs="+", default=("credit_g", "arcene"))
    parser.add_argument("--seeds", nargs="+", type=int, default=(0, 1, 2))
    options = parser.parse_args()
    for cohort in options.cohorts:
        for seed in options.seeds:
            print(f"{cohort}, seed {seed}: AUC {measure(cohort, seed):.3f}", flush=True)


if __name__ == "__main__":
    main()

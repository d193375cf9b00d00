"""Measure membership leakage at 20 small sites, with and without secure aggregation.

python -m benchmarks.quality.round_leakage.small_sites [--seeds 0 1 2]
"""

from __future__ import annotations

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd

import fedkd
from benchmarks.quality.round_leakage import attacks
from benchmarks.suite.cases import data_dir
from fedkd.results.seed_result import read_result

NUM_SITES = 20
NUM_ROWS = 75  # per site, of which a third are its non-members
SITE_WEIGHTS = (0.5, 1.0)  # of 50 rows alone, and with shared noise


def measure(seed: int, *, is_masked: bool) -> tuple[float, float]:
    """Return the student's accuracy on ``fielding``, and the AUC of an honest server's attack."""
    rows = pd.read_csv(data_dir() / "shapes" / "fielding" / "data.csv.xz")
    rows = rows.sample(NUM_SITES * NUM_ROWS, random_state=seed)
    with TemporaryDirectory() as folder:
        overrides = {
            "seeds": [seed],
            "data.test_size": 1 / 3,
            "privacy.secure_aggregation": is_masked,
            "run.baselines": False,
            "run.output_dir": str(Path(folder, "runs")),
        }
        sites = [rows[start::NUM_SITES] for start in range(NUM_SITES)]
        (run,) = fedkd.fit(sites, label="label", overrides=overrides, progress=False).seeds
        (scores,) = read_result(run).methods.values()
        auc = attacks.attack_transcript(attacks.Game(run, NUM_ROWS), SITE_WEIGHTS)
    return scores["accuracy"], auc


def main() -> None:
    """Print a line for each seed and setting."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=(0, 1, 2))
    for seed in parser.parse_args().seeds:
        for is_masked in (False, True):
            accuracy, auc = measure(seed, is_masked=is_masked)
            setting = "secure aggregation" if is_masked else "per client"
            print(f"seed {seed}, {setting}: accuracy {accuracy:.3f}, AUC {auc:.3f}", flush=True)


if __name__ == "__main__":
    main()

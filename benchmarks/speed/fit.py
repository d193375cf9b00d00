"""Compare the CPU time and peak memory of a default ``fedkd.fit`` with another checkout.

Run ``python -m benchmarks.speed.fit OTHER_CHECKOUT`` on an idle machine. Each call has a new
process and an empty cache. It is timed with and without the imports that precede it.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.suite.cases import data_dir
from fedkd._utils.files import write_json

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "benchmarks" / "results" / "fit.json"
ARGUMENTS = {
    "heart": "list(map(pd.read_csv, sorted(data.glob('heart_disease/*.csv')))), 'disease'",
    "hpc_jobs": "pd.read_csv(data / 'sites/hpc_jobs/train.csv').groupby('site'), 'label'",
    "hpc_jobs without baselines": "pd.read_csv(data / 'sites/hpc_jobs/train.csv').groupby('site'), "
    "'label', overrides={'run.baselines': False}",
    "amazon": "pd.read_csv(data / 'amazon_domains/train.csv').groupby('domain'), 'label'",
}
PROGRAM = """
import os, resource, sys
from pathlib import Path
import pandas as pd
import fedkd

checkout, data = map(Path, sys.argv[1:])
assert Path(fedkd.__file__).parents[1] == checkout, fedkd.__file__
fit = fedkd.fit
start = sum(os.times()[:4])
fit({arguments}).student
usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
peak = max(usage.ru_maxrss for usage in usages) * (1 if sys.platform == "darwin" else 1024)
print(start, sum(os.times()[:4]), peak)
"""


def measure(checkout: Path, dataset: str) -> dict[str, float]:
    """Return the CPU seconds, with any child processes, and the largest process's memory."""
    program = PROGRAM.format(arguments=ARGUMENTS[dataset])
    command = [sys.executable, "-c", program, str(checkout), str(data_dir().resolve())]
    env = os.environ | {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1", "FEDKD_CACHE": ""}
    with TemporaryDirectory() as folder:
        output = subprocess.check_output(command, cwd=folder, env=env)
    start, end, peak_bytes = map(float, output.split()[-3:])
    return {"CPU s": end, "CPU s without imports": end - start, "peak GB": peak_bytes / 1e9}


def main() -> None:
    """Measure both checkouts in turn, and save the medians and their ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", type=Path, help="the checkout to compare with")
    parser.add_argument("--repeats", type=int, default=1)
    args = parser.parse_args()
    checkouts = (ROOT.resolve(), args.other.resolve())
    results = {}
    for dataset in ARGUMENTS:
        pairs = [[measure(path, dataset) for path in checkouts] for _ in range(args.repeats)]
        for part in pairs[0][0]:
            own, other = (median(run[part] for run in runs) for runs in zip(*pairs, strict=True))
            name = f"{dataset}, {part}"
            results[name] = {"value": own, "other_value": other, "ratio": own / other}
            print(f"{name}: {own:.3g} / {other:.3g} = {own / other:.2f}", flush=True)
    write_json(RESULTS, results)


if __name__ == "__main__":
    main()

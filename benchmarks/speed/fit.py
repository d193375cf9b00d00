"""Time a default ``fedkd.fit`` on six real jobs, with and without workers.

Run ``python -m benchmarks.speed.fit [OTHER_CHECKOUT]`` on an idle machine. Each call has a new
process and an empty cache, and is timed with its imports. Ratios to the other checkout are printed.
"""

import argparse
from pathlib import Path
from statistics import geometric_mean
from tempfile import TemporaryDirectory

from benchmarks.evidence import Record
from benchmarks.speed import report
from benchmarks.speed.processes import ROOT, compile_sources, measure_process, python
from benchmarks.speed.records import save_records
from benchmarks.suite.cases import data_dir

JOBS = {
    "Digits": """
from sklearn.datasets import load_digits
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LogisticRegression
sites, label = deal(load_digits(as_frame=True).frame, 6), "target"
options = {"teachers": [RandomForestClassifier(), LogisticRegression(), "mlp"] * 2}""",
    "GUSTO": """
sites, label = list(map(pd.read_csv, sorted(data.glob("gusto/region*.csv")))), "day30"
""",
    "Amazon": "sites = read('amazon_domains').groupby('domain')",
    "hpc_jobs": "sites = read('sites/hpc_jobs').groupby('site')",
    "vehicle": "sites = deal(read('tables/vehicle'), 4)",
    "SNIPS": "sites = deal(read('snips')[['text', 'label']].sample(3000, random_state=0), 4)",
}
PROGRAM = """
import sys
from pathlib import Path
import pandas as pd
import fedkd

data, label, options = Path(sys.argv[1]), "label", {{}}
read = lambda name: pd.read_csv(data / name / "train.csv")
deal = lambda rows, count: [rows[start::count] for start in range(count)]
{job}
fedkd.fit(sites, label, overrides={{"seeds": [{seed}]}}, progress=False, **options).student
"""


def measure(checkout: Path, job: str, seed: int, **variables: str) -> Record:
    """Return the cost of one call in a checkout."""
    command = python(PROGRAM.format(job=JOBS[job], seed=seed), data_dir().resolve())
    with TemporaryDirectory(dir=ROOT / "runs") as folder:
        return measure_process(command, Path(folder), checkout, **variables)[0]


def compare(now: Record, before: Record) -> dict[str, float]:
    """Divide this checkout's costs by those of another one."""
    return {
        "wall": now["wall_seconds"] / before["wall_seconds"],
        "cpu_with_one_job": now["one_job_cpu_seconds"] / before["cpu_seconds"],
        "memory": now["peak_gb"] / before["peak_gb"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", nargs="?", type=Path, help="a checkout to compare with")
    parser.add_argument("--jobs", nargs="+", default=JOBS, choices=JOBS)
    parser.add_argument("--seeds", nargs="+", type=int, default=(0, 1, 2))
    parser.add_argument("--save", action="store_true", help="store the results in the report")
    options = parser.parse_args()
    (ROOT / "runs").mkdir(exist_ok=True)
    for checkout in filter(None, (ROOT, options.other)):
        compile_sources(checkout)
    ratios = []
    for seed in options.seeds:
        for job in options.jobs:
            record = {"job": job, "seed": seed} | measure(ROOT, job, seed)
            alone = measure(ROOT, job, seed, FEDKD_N_JOBS="1")
            record["one_job_cpu_seconds"] = alone["cpu_seconds"]
            print(record, flush=True)
            if options.save:
                save_records("fit", [record], "job", "seed")
                report.update()
            if options.other:
                ratios.append(compare(record, measure(options.other.resolve(), job, seed)))
                print(_format_means(ratios[-1:]), flush=True)
    if ratios:
        print(f"Geometric means: {_format_means(ratios)}")


def _format_means(ratios: list[dict[str, float]]) -> str:
    means = {name: geometric_mean(ratio[name] for ratio in ratios) for name in ratios[0]}
    return ", ".join(f"{name} {mean:.2f}" for name, mean in means.items())


if __name__ == "__main__":
    main()

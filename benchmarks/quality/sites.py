"""What each site gains on naturally partitioned data, with the defaults. See docs/sites.md.

``python -m benchmarks.quality.sites [DATASET ...]`` measures the missing seeds and prints each
target. It needs ``heart_disease/``, ``gusto/`` and ``amazon_domains/`` under ``FEDKD_DATA``.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.evidence import read_results, write_results
from benchmarks.quality.settings import data_tables
from fedkd.app.experiment.runner import run_scenario
from fedkd.app.report.results import read_result
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.metrics.sites import OWN, PERSONALIZED, STUDENT

RESULTS = Path(__file__).parents[1] / "results" / "sites.json"
NUM_SEEDS = {"heart_disease": 10, "gusto": 3, "amazon_domains": 3}
NUM_PUBLIC = {"heart_disease": 306, "gusto": 2000, "amazon_domains": 1500}
METRICS = {"heart_disease": "brier", "gusto": "brier", "amazon_domains": "accuracy"}
MODELS = (OWN, STUDENT, PERSONALIZED)


def build_scenario(dataset: str, seed: int, folder: Path, *, public: bool) -> Scenario:
    """Return a dataset's scenario, with training samples or synthetic ones as the transfer set."""
    if dataset == "amazon_domains":
        data = {"source": str(Path(os.environ["FEDKD_DATA"], dataset)), "domain_column": "domain"}
        values = {"data": data, "clients": {"count": 14, "partition": {"by": "domain"}}}
        model = {"model": "bow"}
    else:
        values = data_tables(dataset, folder)
        model = {"model": "mlp"}
    carved = {"from": "train", "max_samples": NUM_PUBLIC[dataset]}
    settings = {
        "name": dataset,
        "seeds": [seed],
        "data": values["data"] | {"transfer": carved if public else {"from": "synthetic"}},
        "teacher": model,
        "student": model,
        "method": [{"name": "knot"}],
        "run": {"output_dir": str(folder / "runs")},
    }
    return parse_scenario(values | settings)


def measure(dataset: str, seed: int, folder: Path, *, public: bool) -> dict[str, Any]:
    """Run one seed, and return each site's scores in the order of ``MODELS``."""
    start = time.process_time()
    scenario = build_scenario(dataset, seed, folder, public=public)
    (run,) = run_scenario(scenario, cross_validate=False).seeds
    sites = {
        name: [round(site["scores"][model][METRICS[dataset]], 5) for model in MODELS]
        for name, site in read_result(run).sites["clients"].items()
    }
    seconds = round(time.process_time() - start)
    return {"dataset": dataset, "public": public, "seed": seed, "seconds": seconds, "sites": sites}


def describe(dataset: str, records: list[dict[str, Any]]) -> str:
    """Summarize the gains over the sites' own models, averaged over the seeds."""
    sign = -1 if METRICS[dataset] == "brier" else 1
    lines = [f"{dataset}, {METRICS[dataset]}, {len(records)} seeds"]
    for index, model in enumerate(MODELS):
        seeds = [[record["sites"][name] for record in records] for name in records[0]["sites"]]
        mean = fmean(scores[index] for site in seeds for scores in site)
        gains = [sign * fmean(scores[index] - scores[0] for scores in site) for site in seeds]
        count = sum(gain > 0 for gain in gains)
        comparison = f", {count} of {len(gains)} sites gain, smallest gain {min(gains):+.4f}"
        lines.append(f"  {model}: {mean:.4f}{comparison if index else ''}")
    return "\n".join(lines)


def main() -> None:
    """Measure the missing seeds of the named datasets, and print their summaries."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("datasets", nargs="*", default=list(NUM_SEEDS))
    parser.add_argument("--public", action="store_true", help="Treat training samples as public.")
    parser.add_argument("--seeds", type=int, help="Measure only this many seeds.")
    parser.add_argument("--keep", type=Path, help="Keep the runs and reports in this directory.")
    options = parser.parse_args()
    results = read_results(RESULTS)
    for dataset in options.datasets:
        key = (dataset, options.public)
        records = [record for record in results if (record["dataset"], record["public"]) == key]
        for seed in range(len(records), options.seeds or NUM_SEEDS[dataset]):
            with TemporaryDirectory() as temporary:
                folder = options.keep / dataset if options.keep else Path(temporary)
                records.append(measure(dataset, seed, folder, public=options.public))
            results.append(records[-1])
            write_results(RESULTS, results)
        print(describe(dataset, records))


if __name__ == "__main__":
    main()

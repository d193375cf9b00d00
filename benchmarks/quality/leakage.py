"""Measure membership leakage against accuracy on AG News, and update reports/leakage.md.

python -m benchmarks.quality.leakage [--seeds N]

Each setting is simulated and attacked with ``fedkd audit``.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.evidence import REPORTS, Record, measure_missing, read_results
from fedkd._utils.files import read_json, write_text
from fedkd.app.audit.run import audit_seed
from fedkd.app.run.runner import open_engine, run_seed
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario

RESULTS = Path(__file__).parents[1] / "results" / "leakage.json"
PAGE = REPORTS / "leakage.md"
NUM_CLIENTS = 5
CLIENT_SIZE = 800
SMALL_CLIENT_SIZE = 200
SMALL_SITES = f"regenerated queries, {SMALL_CLIENT_SIZE} texts per site"
NUM_TRANSFER = 1500
MAX_MEMBERS = 300
ONE_SHOT = {"algorithm": {"name": "one-shot"}}
# Each setting's origin of the transfer set, and its [privacy] table.
SETTINGS: Mapping[str, tuple[str, dict[str, Any]]] = {
    "rare words kept": ("train", {"min_document_frequency": 1}),
    "default, with public texts": ("train", {}),
    "regenerated queries": ("synthetic", {}),
    SMALL_SITES: ("synthetic", {}),
    "secure aggregation": ("train", {"secure_aggregation": True}),
    "statistics only": ("synthetic", {"statistics_only": True}),
    **{f"ε = {epsilon}": ("train", {"epsilon": epsilon}) for epsilon in (8, 3, 1)},
}


def build_scenario(setting: str, seed: int, folder: Path) -> Scenario:
    """Return five IID clients with the default models and method, which reply at most once."""
    origin, privacy = SETTINGS[setting]
    size = SMALL_CLIENT_SIZE if setting == SMALL_SITES else CLIENT_SIZE
    data = {"source": "ag_news", "max_samples": NUM_CLIENTS * size}
    return parse_scenario(
        {
            "name": "leakage",
            "seeds": [seed],
            "data": data | {"transfer": {"from": origin, "max_samples": NUM_TRANSFER}},
            "clients": {"count": NUM_CLIENTS, "partition": {"by": "iid"}},
            "privacy": privacy,
            **({} if privacy.keys() & {"epsilon", "statistics_only"} else ONE_SHOT),
            "method": [{"name": "knot"}],
            "run": {"output_dir": str(folder), "baselines": False, "seeded_noise": True},
        }
    )


def measure(setting: str, seed: int) -> Record:
    """Return the student's accuracy, and each attack's AUC and TPR pooled over the clients."""
    with TemporaryDirectory() as name:
        scenario = build_scenario(setting, seed, Path(name) / "runs")
        with open_engine(scenario) as grid_for:
            run = run_seed(scenario, seed, grid_for)
        (scores,) = read_json(run.result)["methods"].values()
        pooled = audit_seed(run, MAX_MEMBERS).pooled
        return {
            "accuracy": round(scores["accuracy"], 4),
            "auc": {attack: round(result.auc, 3) for attack, result in pooled.items()},
            "tpr": {a: round(r.tpr, 3) for a, found in pooled.items() if (r := found.tpr["1pct"])},
        }


def table(results: Sequence[Record]) -> str:
    """Tabulate the means over seeds. AUC and TPR are those of the best attack for each."""
    lines = [
        "| Setting | Accuracy | `audit` AUC | TPR at 1% FPR | Best attack | Seeds |",
        "|---|---|---|---|---|---|",
    ]
    for setting in SETTINGS:
        runs = [run for run in results if run["setting"] == setting]
        if not runs:
            continue
        aucs, rates = (
            {attack: fmean(run[key][attack] for run in runs) for attack in runs[0][key]}
            for key in ("auc", "tpr")
        )
        best = max(aucs, key=aucs.__getitem__)
        cells = [
            setting,
            f"{fmean(run['accuracy'] for run in runs):.3f}",
            f"{aucs[best]:.2f}",
            f"{max(rates.values()):.2f}",
            f"`{best}`",
            str(len(runs)),
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def render() -> str:
    """Return the page with its table replaced by that of the stored results."""
    rows = table(read_results(RESULTS))
    return re.sub(
        r"(?m)^\| Setting \| Accuracy .*(\n\|.*)*", lambda _: rows, PAGE.read_text("utf-8")
    )


def main() -> None:
    """Measure the missing runs, and update the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=2)
    seeds = range(parser.parse_args().seeds)
    measure_missing(RESULTS, [{"setting": s, "seed": i} for i in seeds for s in SETTINGS], measure)
    write_text(PAGE, render())


if __name__ == "__main__":
    main()

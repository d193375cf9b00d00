"""Pseudo-texts under DP, and with fine-tuned teachers. See docs/evidence/synthetic.md.

``python -m benchmarks.quality.pseudo_texts [PREFIX ...]`` measures the missing runs whose names
start with a prefix, such as ``transformer`` or ``banking77/synthetic``, and updates that page.
"""

from __future__ import annotations

import re
import sys
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pandas as pd

from benchmarks.evidence import read_results, write_results
from benchmarks.quality.settings import PARTITIONS
from benchmarks.quality.synthetic import PAGE
from fedkd._utils.files import write_text
from fedkd.app.experiment.runner import run_scenario
from fedkd.app.report.results import read_result
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.catalog.download import fetch_dataset

RESULTS = Path(__file__).parents[1] / "results" / "pseudo_texts.json"
DATASETS = {"ag_news": "AG News", "banking77": "Banking77"}
TRANSFER = {"synthetic": {"from": "synthetic"}, "public": {"from": "train", "max_samples": 1500}}
NOISE = {"local": "Local", "shared": "Secure aggregation"}
EPSILONS = (1, 3, 8)
TINY_BERT = {
    "model": "transformer",
    "name": "google/bert_uncased_L-2_H-128_A-2",
    "learning_rate": 5e-4,
    "batch_size": 32,
    "epochs": 10,
}
NUM_TRANSFORMER_CLASSES = 20
NUM_TRANSFORMER_PUBLIC = 600
NAMES = (
    *(f"transformer/{transfer}" for transfer in TRANSFER),
    *("/".join(map(str, parts)) for parts in product(DATASETS, TRANSFER, NOISE, EPSILONS)),
)


def dp_tables(dataset: str, transfer: str, noise: str, epsilon: str) -> dict[str, Any]:
    """Return the tables of a run with DP.

    Args:
        dataset: A key of ``DATASETS``.
        transfer: A key of ``TRANSFER``.
        noise: A key of ``NOISE``.
        epsilon: The privacy budget.
    """
    return {
        "data": {"source": dataset, "transfer": TRANSFER[transfer]},
        "clients": {"count": 10, "partition": PARTITIONS["non-iid"]},
        "privacy": {"epsilon": float(epsilon), "secure_aggregation": noise == "shared"},
    }


def transformer_tables(transfer: str, folder: Path) -> dict[str, Any]:
    """Return the tables of a run with fine-tuned teachers, and write its subset of Banking77."""
    files = {name: str(folder / f"{name}.csv") for name in ("train", "test", "public")}
    splits = {}
    for name in ("train", "test"):
        frame = pd.read_csv(fetch_dataset("banking77") / f"{name}.csv")
        splits[name] = frame[frame.label < NUM_TRANSFORMER_CLASSES].sample(frac=1, random_state=0)
    splits["public"] = splits["train"][:NUM_TRANSFORMER_PUBLIC]
    splits["train"] = splits["train"][NUM_TRANSFORMER_PUBLIC:]
    for name, frame in splits.items():
        frame.to_csv(files[name], index=False)
    public = {"source": files.pop("public")}
    return {
        "data": {"source": files, "transfer": public if transfer == "public" else {}},
        "clients": {"count": 5, "partition": PARTITIONS["non-iid"]},
        "teacher": TINY_BERT,
    }


def measure(name: str, folder: Path) -> dict[str, Any]:
    """Run seed 0 of one of ``NAMES``, and return the test metrics."""
    parts = name.split("/")
    has_teachers = parts[0] == "transformer"
    values = transformer_tables(parts[1], folder) if has_teachers else dp_tables(*parts)
    values |= {
        "name": "pseudo-texts",
        "seeds": [0],
        "method": [{"name": "knot"}],
        "run": {"output_dir": str(folder / "runs"), "baselines": has_teachers},
    }
    result = read_result(run_scenario(parse_scenario(values)).seeds[0])
    (student,) = result.methods.values()
    return {
        "name": name,
        "accuracy": round(student["accuracy"], 4),
        "ece": round(student["ece"], 4),
        "baselines": {key: round(row["accuracy"], 4) for key, row in result.baselines.items()},
    }


def _table(header: list[str], rows: list[list[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in (header, ["---"] * len(header), *rows))


def render() -> str:
    """Return the page with the stored results."""
    results = {run["name"]: run for run in read_results(RESULTS)}

    def cell(name: str) -> str:
        run = results.get(name)
        return f"{run['accuracy']:.3f} ({run['ece']:.2f})" if run else "–"

    dp = _table(
        ["", "Noise", "Public texts", *(f"ε = {epsilon}" for epsilon in EPSILONS)],
        [
            [DATASETS[data], NOISE[noise], "1,500" if transfer == "public" else "none"]
            + [cell(f"{data}/{transfer}/{noise}/{epsilon}") for epsilon in EPSILONS]
            for data, noise, transfer in product(DATASETS, NOISE, TRANSFER)
        ],
    )
    titles = {"synthetic": "8,000 pseudo-texts", "public": f"{NUM_TRANSFORMER_PUBLIC} public texts"}
    transformer = _table(
        ["Transfer set", "Student's accuracy (ECE)"],
        [[title, cell(f"transformer/{transfer}")] for transfer, title in titles.items()],
    )
    page = PAGE.read_text(encoding="utf-8")
    for name, table in (("dp", dp), ("transformer", transformer)):
        page = re.sub(rf"(?s)(?<=<!-- {name} -->\n).*(?=<!-- {name} end -->)", table, page)
    return page


def main(prefixes: tuple[str, ...]) -> None:
    """Measure the missing runs, saving after each."""
    for name in (name for prefix in prefixes for name in NAMES if name.startswith(prefix)):
        if any(run["name"] == name for run in read_results(RESULTS)):
            continue
        with TemporaryDirectory() as folder:
            record = measure(name, Path(folder))
        print(record, flush=True)
        results = [*read_results(RESULTS), record]
        write_results(RESULTS, sorted(results, key=lambda run: run["name"]))
    write_text(PAGE, render())


if __name__ == "__main__":
    main(tuple(sys.argv[1:]) or ("",))

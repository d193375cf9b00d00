"""Score the features of ``examples/signals.py`` on people who are at no site.

Run ``python -m benchmarks.quality.signals measure FILE --seeds 3``, or ``table FILE`` to only print
the means. ``benchmarks/reports/signals.md`` discusses the results.
"""

from __future__ import annotations

import runpy
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import fedkd
from benchmarks.evidence import Record, command_line, grid, measure_or_exit, read_results
from benchmarks.suite.cases import data_dir

EXAMPLE = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "signals.py"))
DATASETS = ("watch", "ecg")
ROUTES = {
    "window": "Student, no groups",
    "recording": "Student, recordings as groups",
    "person": "Student, people as groups",
    "public-person": "The same, with public windows",
    "alone-linear": "Alone, linear",
    "alone-forest": "Alone, forest",
    "pooled-linear": "Pooled, linear",
    "pooled-forest": "Pooled, forest",
    "flat-window": "Student on time steps, no groups",
    "dp-window": "ε = 8 per window",
    "dp-person": "ε = 8 per person",
}


def measure(seed: int, dataset: str, route: str) -> Record:
    """Return the accuracy of one route. A student's route ends in what it takes for one person."""
    data = np.load(data_dir() / "signals" / f"{dataset}.npz")
    windows, y, site = data["x"].astype(np.float32), data["y"], data["site"]
    x = windows.reshape(len(y), -1) if "flat" in route else EXAMPLE["features"](windows)
    sites = [site == name for name in sorted(set(site) - {"public", "test"})]
    models: list[Any] = []
    if route.startswith(("alone", "pooled")):
        for rows in sites if route.startswith("alone") else [np.any(sites, axis=0)]:
            linear = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000))
            model = linear if "linear" in route else RandomForestClassifier(random_state=seed)
            models.append(model.fit(x[rows], y[rows]))
    else:
        unit = route.rpartition("-")[2]
        columns = (x, y) if unit == "window" else (x, y, data[unit])
        options = {}
        if route.startswith("dp"):
            options = {"epsilon": 8, "schema": EXAMPLE["public_schema"](windows[site == "public"])}
        with TemporaryDirectory() as output:
            overrides = {"seeds": [seed], "data.test_size": 0, "run.output_dir": output}
            overrides["run.seeded_noise"] = True
            if route.startswith("public"):
                overrides["data.transfer"] = x[site == "public"]
            parts = [tuple(column[rows] for column in columns) for rows in sites]
            models.append(fedkd.fit(parts, overrides=overrides, **options).student)
    test = site == "test"
    return {"accuracy": round(fmean(model.score(x[test], y[test]) for model in models), 4)}


def format_table(records: Sequence[Record]) -> str:
    """Return a Markdown table of the mean accuracy, with the number of seeds."""
    lines = [["Route", *(f"`{name}`" for name in DATASETS)], ["---"] * (1 + len(DATASETS))]
    for route, title in ROUTES.items():
        lines.append([title])
        for key in grid(route=[route], dataset=DATASETS):
            scores = [record["accuracy"] for record in records if key.items() <= record.items()]
            lines[-1].append(f"{fmean(scores):.3f} ({len(scores)})" if scores else "–")
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> None:
    """Measure the missing records, or only print their table."""
    options = command_line(__doc__, "table").parse_args()
    if options.command == "measure":
        keys = grid(seed=range(options.seeds), dataset=DATASETS, route=ROUTES)
        measure_or_exit(options.file, keys, measure)
    print(format_table(read_results(options.file)))


if __name__ == "__main__":
    main()

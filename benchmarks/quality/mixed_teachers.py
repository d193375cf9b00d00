"""Weak, mixed and strong teachers for a bag-of-words student, with and without public texts."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import fedkd
from benchmarks.evidence import Record, command_line, grid, measure_or_exit, read_results
from benchmarks.quality.settings import BOW, MINILM

SCENARIO = Path(__file__).parents[2] / "scenarios" / "examples" / "strong-teachers.toml"
TEACHERS: dict[str, dict[str, Any]] = {
    "Bag of words": {
        "teacher": BOW,
        "baseline": [{"name": "client-models"}, {"name": "local-only"}],
    },
    "Two of each": {},
    "MiniLM": {"teacher": MINILM},
}
NO_PUBLIC_DATA = {"data": {"source": "banking77", "max_samples": 1500}}
COLUMNS = ("Alone", "Student", "Client models", "Pooled")


def measure(teachers: str, public: bool, seed: int) -> Record:
    """Return each column's mean accuracy on a client's own test data, and on all test data."""
    tables = tomllib.loads(SCENARIO.read_text("utf-8")) | {"seeds": [seed]}
    tables |= TEACHERS[teachers] | ({} if public else NO_PUBLIC_DATA)
    metrics = fedkd.run(tables).metrics[["own_accuracy", "accuracy"]]
    # Without public texts, teachers that copy the student are never trained alone.
    pattern = "local-only" if "clients/local-only" in metrics.index else "teacher/"
    alone = metrics.filter(like=pattern, axis="index").mean()
    rows = (alone, metrics.iloc[0], metrics.loc["client-models"], metrics.loc["centralized"])
    return {name: row.round(4).tolist() for name, row in zip(COLUMNS, rows, strict=True)}


def format_table(records: Sequence[Record]) -> str:
    """Return a Markdown table of the means over seeds."""
    lines = [["Teachers", "Public texts", *COLUMNS], ["---"] * (2 + len(COLUMNS))]
    for key in grid(public=[True, False], teachers=TEACHERS):
        seeds = [record for record in records if key.items() <= record.items()]
        cells = [key["teachers"], "2,500" if key["public"] else "none"]
        for name in COLUMNS:
            metrics = zip(*(record[name] for record in seeds), strict=True)
            cells.append(" / ".join(f"{fmean(values):.3f}" for values in metrics))
        lines.append(cells)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> None:
    """Measure the missing records, or print the table."""
    options = command_line(__doc__, "table").parse_args()
    if options.command == "measure":
        keys = grid(seed=range(options.seeds), public=[True, False], teachers=TEACHERS)
        measure_or_exit(options.file, keys, measure)
    print(format_table(read_results(options.file)))


if __name__ == "__main__":
    main()

"""Weak, mixed and strong teachers for a bag-of-words student, with and without public texts."""

import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import fedkd
from benchmarks.evidence import Record, grid
from benchmarks.experiment import Experiment, Results, format_table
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
PUBLIC_TEXTS = {"public": "2,500", "synthetic": "none"}
COLUMNS = ("Teacher", "Student", "Personalized", "Pooled")


def measure(case: str, run: str, seed: int) -> Record:
    """Return each column's mean accuracy on a client's own test data, and on all test data."""
    tables = tomllib.loads(SCENARIO.read_text("utf-8")) | {"seeds": [seed]}
    tables |= TEACHERS[case] | ({} if run == "public" else NO_PUBLIC_DATA)
    with TemporaryDirectory() as folder:
        metrics = fedkd.run(tables, {"run.output_dir": folder}).metrics[
            ["own_accuracy", "accuracy"]
        ]
    # Without public texts, teachers that copy the student are never trained alone.
    pattern = "local-only" if "clients/local-only" in metrics.index else "teacher/"
    alone = metrics.filter(like=pattern, axis="index").mean()
    rows = (alone, metrics.iloc[0], metrics.loc["client-models"], metrics.loc["centralized"])
    return {name: row.round(4).tolist() for name, row in zip(COLUMNS, rows, strict=True)}


def _table(results: Results) -> str:
    rows = []
    for key in grid(run=PUBLIC_TEXTS, case=TEACHERS):
        (record,) = results.of(**key)
        cells = (" / ".join(f"{value:.3f}" for value in record[name]) for name in COLUMNS)
        rows.append([key["case"], PUBLIC_TEXTS[key["run"]], *cells])
    return format_table(["Teachers", "Public texts", *COLUMNS], rows)


EXPERIMENT = Experiment(
    "teachers", grid(case=TEACHERS, run=PUBLIC_TEXTS, seed=[0]), measure, {"teachers": _table}
)

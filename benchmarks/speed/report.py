"""Generate the tables in ``performance.md`` from ``benchmarks/results``.

Each table is inserted between ``<!-- results:NAME -->`` and ``<!-- end -->``.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.evidence import REPORTS

PAGE = REPORTS / "performance.md"
RESULTS = Path(__file__).resolve().parents[1] / "results"
_MARKER = re.compile(r"(<!-- results:(\S+) -->\n).*?(<!-- end -->)", re.DOTALL)
Row = Mapping[str, Any]


def render() -> str:
    """Return the page text with all generated sections updated."""

    def fill(place: re.Match[str]) -> str:
        return f"{place[1]}{PARTS[place[2]]()}\n{place[3]}"

    return _MARKER.sub(fill, PAGE.read_text(encoding="utf-8"))


def table(rows: Iterable[Row], columns: Sequence[str]) -> str:
    """Format the selected columns as a Markdown table."""
    lines = [
        [column.replace("_", " ") for column in columns],
        ["---"] * len(columns),
        *([_cell(row.get(column)) for column in columns] for row in rows),
    ]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _cell(value: object) -> str:
    if value is None:
        return ""
    if not isinstance(value, float):
        return str(value)
    return f"{value:,.0f}" if value >= 1000 else f"{value:.3g}"


def _read(name: str) -> Any:
    return json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))


def _rows(name: str) -> list[Row]:
    rows: list[Row] = _read(name)["rows"]
    return rows


def _machine() -> str:
    """Describe the hardware and package versions used for the transport benchmark."""
    machine = _read("transport")["machine"]
    versions = (f"{name} {version}" for name, version in machine["versions"].items() if version)
    speed = f"{machine['gemm_gflops_float32']:.0f} GFLOP/s"
    text = (
        f"The transport benchmark ran on one thread of a shared {machine['cores']}-core "
        f"{machine['processor']} machine (float32 matrix multiplication: {speed}) with "
        f"Python {machine['python']}, {', '.join(versions)}."
    )
    return textwrap.fill(text, 100)


def _peers() -> str:
    """Tabulate what each framework needs for the same score."""
    rows = [
        {
            "Job": run["job"],
            "Tool": run["tool"],
            "AUROC": f"{run['auroc']:.3f}",
            "Rounds": run["rounds"],
            "CPU s": f"{run['cpu_seconds']:.0f}",
            "÷ Flower": f"{run['ratio']:.2f}",
            "Peak GB": f"{run['peak_gb']:.1f}",
            "MB up / down": f"{run['up'] / 1e6:.1f} / {run['down'] / 1e6:.1f}",
        }
        for run in _read("peers")
    ]
    return table(rows, tuple(rows[0]))


def _fit() -> str:
    """Tabulate the time and memory of ``fit`` beside those of the other checkout."""
    rows = [
        {
            "Run": name,
            "Now": run["value"],
            "Before": run["other_value"],
            "Ratio": f"{run['ratio']:.2f}",
        }
        for name, run in _read("fit").items()
    ]
    return table(rows, tuple(rows[0]))


def _large_fit() -> str:
    """Compare the time until a large ``fit`` starts, and tabulate the whole runs."""
    runs = _read("large_fit")
    now = runs.pop("start")
    before = runs.pop("start in 0.8.0")
    seconds = now["cpu_seconds"]
    start = (
        f"With {now['rows']:,} rows of {now['columns']} columns, the first client gets its work "
        f"after {seconds:.1f} s. That is {seconds / before['cpu_seconds']:.2f} of the "
        f"{before['cpu_seconds']:.0f} s of 0.8.0 (target: 0.2), and "
        f"{seconds / now['pandas_cpu_seconds']:.0f} times as long as `pandas.read_csv` (aim: 15)."
    )
    rows = [
        {
            "Case": name,
            **{size.capitalize(): f"{run[size]:,}" for size in ("rows", "columns", "classes")},
            "CPU s": f"{run['cpu_seconds']:,.0f}",
            "Peak GB": f"{run['peak_gb']:.1f}",
            "Disk MB": f"{run['disk_mb']:,.0f}",
            "Accuracy": f"{run['accuracy']:.3f}",
        }
        for name, run in sorted(runs.items())
    ]
    return f"{textwrap.fill(start, 100)}\n\n{table(rows, tuple(rows[0]))}"


def _steps() -> str:
    """Tabulate FedProto beside HtFLlib, and a long schedule beside a short one."""
    proto = _read("steps")["fedproto"]
    empty = _read("steps")["empty_step"]
    rows = [
        {
            "Run": "A round of FedProto, against HtFLlib",
            "CPU s": proto["cpu_seconds"],
            "Other": proto["htfllib_cpu_seconds"],
            "Median ratio": f"{proto['ratio']:.2f}",
        },
        {
            "Run": "An empty step with 2,000 rounds scheduled, against 10",
            "CPU s": empty["cpu_seconds_2000_rounds"],
            "Other": empty["cpu_seconds_10_rounds"],
            "Median ratio": f"{empty['ratio']:.2f}",
        },
    ]
    return (
        f"{table(rows, tuple(rows[0]))}\n\nThe accuracy by the nearest prototype is "
        f"{proto['accuracy']:.4f} in fedkd and {proto['htfllib_accuracy']:.4f} in HtFLlib."
    )


def _backends() -> str:
    """Tabulate Ray's times against the inline backend's."""
    results = _read("backends")
    rows = [
        {
            "Job": f"{job}, {clock} time",
            "Inline s": times["inline"][key],
            "Ray s": times["ray"][key],
            "Ratio": f"{times['ray'][key] / times['inline'][key]:.2f}",
        }
        for job, times in results["jobs"].items()
        for clock, key in (("CPU", "cpu_seconds"), ("wall", "wall_seconds"))
    ]
    machine = (
        f"The machine has {results['cores']} cores. Other programs used "
        f"{results['busy_percent']:.0f}% of them at the start."
    )
    return f"{table(rows, tuple(rows[0]))}\n\n{machine}"


def _scaling() -> str:
    """Tabulate the large runs."""
    runs = _read("scale")
    reading = runs.pop("reading")
    rows = [
        {
            "Run": f"{run['rows']:,} rows" if "rows" in run else f"{run['clients']} text clients",
            "CPU s": f"{run['cpu_seconds']:.0f}",
            "Peak GB": f"{run['peak_gb']:.2f}",
        }
        for run in runs.values()
    ]
    return (
        f"{table(rows, tuple(rows[0]))}\n\nReading and validating {reading['rows']:,} rows takes "
        f"{reading['ratio']:.1f} times as long as `pandas.read_csv`."
    )


_TIMES = ("case", "solver", "milliseconds", "ratio")
_ERRORS = ("gradient_error", "gradient_error_p99", "value_error")
PARTS: dict[str, Callable[[], str]] = {
    "machine": _machine,
    "transport": lambda: table(_rows("transport"), (*_TIMES, *_ERRORS, "target", "note")),
    "peers": _peers,
    "fit": _fit,
    "large_fit": _large_fit,
    "steps": _steps,
    "backends": _backends,
    "scale": _scaling,
}


if __name__ == "__main__":
    PAGE.write_text(render(), encoding="utf-8")

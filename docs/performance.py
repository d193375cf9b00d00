"""Generate the tables in ``performance.md`` from ``benchmarks/results``.

Each table is inserted between ``<!-- results:NAME -->`` and ``<!-- end -->``.
"""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

PAGE = Path(__file__).with_name("performance.md")
RESULTS = Path(__file__).resolve().parents[1] / "benchmarks" / "results"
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


def _methods() -> str:
    """Tabulate the time that each method takes to build its targets."""
    rows = [row for row in _rows("aggregate") if "GB_per_s" not in row]
    return table(rows, ("solver", "milliseconds", "ratio"))


def _means() -> Iterator[Row]:
    return (row for row in _rows("aggregate") if "GB_per_s" in row)


def _scaling() -> str:
    """Tabulate each scaling series with its fitted power-law exponent."""
    result = _read("scale")
    parts = []
    for name in filter(result.get, ("clients", "samples", "classes")):
        rows = [
            {
                "clients": f"{run['clients']:,}",
                "transfer samples": f"{run['transfer']:,}",
                "classes": run["classes"],
                "CPU s": f"{run['cpu']:.0f}",
                "GB of memory": f"{run['memory']:.1f}",
                "GB on disk": f"{run['disk']:.2f}",
                "files": f"{run['files']:,}",
            }
            for run in result[name]["runs"]
        ]
        power = f"CPU time scales as {name}^{result[name]['exponent']:.2f}."
        parts += [table(rows, tuple(rows[0])), "", power, ""]
    return "\n".join(parts[:-1])


_TIMES = ("case", "solver", "milliseconds", "ratio")
_JOB_COLUMNS = (
    "case",
    "seconds",
    "floor",
    "floor_seconds",
    "ratio",
    "target",
    "accuracy",
    "floor_accuracy",
)
_ERRORS = ("gradient_error", "gradient_error_p99", "value_error")
PARTS: dict[str, Callable[[], str]] = {
    "machine": _machine,
    "transport": lambda: table(_rows("transport"), (*_TIMES, *_ERRORS, "target", "note")),
    "barycenter": lambda: table(_rows("barycenter"), (*_TIMES, "value_error", "target")),
    "epoch": lambda: table(_rows("epoch"), (*_TIMES, "target")),
    "methods": _methods,
    "means": lambda: table(_means(), (*_TIMES, "GB_per_s", "resident_MB", "target")),
    "bow": lambda: table(_rows("bow"), tuple(_rows("bow")[0])),
    "scale": _scaling,
    "job": lambda: table(_rows("job"), _JOB_COLUMNS),
}

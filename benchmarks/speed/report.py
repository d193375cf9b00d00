"""Generate the tables in ``performance.md`` from ``benchmarks/results``.

Each table is inserted between ``<!-- results:NAME -->`` and ``<!-- end -->``.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import geometric_mean

from benchmarks.evidence import REPORTS, Record
from benchmarks.speed.features.catalog import FEATURES, FLOOR
from benchmarks.speed.records import read_records

PAGE = REPORTS / "performance.md"
INTERFACE_TITLES = {"python": "Python", "cli": "CLI"}
_MARKER = re.compile(r"(<!-- results:(\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


def render() -> str:
    """Return the page text with all generated sections updated."""
    text = PAGE.read_text("utf-8")
    return _MARKER.sub(lambda place: f"{place[1]}\n{section(place[2])}\n\n{place[3]}", text)


def update() -> None:
    """Rewrite the page's tables."""
    PAGE.write_text(render(), encoding="utf-8")


def section(name: str) -> str:
    """Return the table of one benchmark's stored results, with their origin."""
    records = read_records(name)
    if not records:
        return "No results are stored."
    return f"{FORMATS[name](records)}\n\n{_origin(records)}"


def table(rows: Sequence[Mapping[str, object]]) -> str:
    """Format rows as a Markdown table, without the columns that are empty in all of them."""
    titles = dict.fromkeys(title for row in rows for title in row)
    columns = [title for title in titles if any(row.get(title, "") != "" for row in rows)]
    cells = ([str(row.get(title, "")) for title in columns] for row in rows)
    lines = [columns, ["---"] * len(columns), *cells]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def format_features(records: Sequence[Record], other: Sequence[Record] = ()) -> str:
    """Tabulate the features' times, and their ratios to the floors and to another checkout."""
    others = _group(other, "feature", "size", "interface")
    groups = _group((r for r in records if r["feature"] in FEATURES), "feature", "size")
    rows = []
    for key in sorted(groups, key=lambda key: (list(FEATURES).index(key[0]), key[1] == "large")):
        own = {record["interface"]: record for record in groups[key]}
        floor = own.get(FLOOR)
        row = {"Feature": f"`{key[0]}`", "Input": groups[key][0]["input"], "Floor": _times(floor)}
        for interface, title in INTERFACE_TITLES.items():
            record = own.get(interface)
            (before,) = others.get((*key, interface), [None])
            row[title] = _times(record)
            row[f"{title} ÷ floor"] = _ratios(record, floor, ".1f")
            row[f"{title} ÷ other"] = _ratios(record, before, ".2f")
        rows.append(row)
    return table(rows)


def format_peers(records: Sequence[Record]) -> str:
    """Tabulate what each framework needs for the same score."""
    rows = []
    for run in records:
        row = {
            "Job": run["job"],
            "Tool": run["tool"],
            "AUROC": _cell(run, "auroc", ".3f"),
            "Wall s": _cell(run, "wall_seconds", ".1f"),
            "Wall ÷ Flower": _cell(run, "ratio", ".2f"),
            "CPU s": _cell(run, "cpu_seconds", ".1f"),
            "Workers × threads": f"{run['workers']} × {run['threads']}" if "workers" in run else "",
            "Rounds": run["rounds"],
            "Peak GB": _cell(run, "peak_gb", ".1f"),
            "MB up / down": f"{run['up'] / 1e6:.1f} / {run['down'] / 1e6:.1f}",
        }
        rows.append(row)
    return table(rows)


def _format_fit(records: Sequence[Record]) -> str:
    columns = {
        "Wall s": "wall_seconds",
        "CPU s": "cpu_seconds",
        "CPU s with `n_jobs=1`": "one_job_cpu_seconds",
        "Peak GB": "peak_gb",
    }
    rows = []
    for (job,), runs in _group(records, "job").items():
        means = {title: geometric_mean(run[key] for run in runs) for title, key in columns.items()}
        cells = {title: f"{mean:.1f}" for title, mean in means.items()}
        rows.append({"Job": job, "Seeds": len(runs)} | cells)
    return table(rows)


def _origin(records: Sequence[Record]) -> str:
    """Name the releases and machines of a table, and say how busy those were."""
    origins = "; ".join(f"{a} on {b}" for a, b in _group(records, "release", "machine"))
    timed = [run for run in records if "other_load" in run]
    if not timed:
        return f"Measured with {origins}."
    seconds = sum(run["wall_seconds"] for run in timed)
    load = sum(run["other_load"] * run["wall_seconds"] for run in timed) / seconds
    return f"Measured with {origins}. Other programs used {load:.0%} of the cores."


def _group(records: Iterable[Record], *fields: str) -> dict[tuple[str, ...], list[Record]]:
    groups = defaultdict(list)
    for record in records:
        groups[tuple(record[field] for field in fields)].append(record)
    return groups


def _cell(record: Record, field: str, style: str) -> str:
    return format(record[field], style) if field in record else ""


def _times(record: Record | None) -> str:
    return f"{record['wall_seconds']:.2f} / {record['cpu_seconds']:.2f}" if record else ""


def _ratios(record: Record | None, divisor: Record | None, style: str) -> str:
    if not (record and divisor):
        return ""
    clocks = ("wall_seconds", "cpu_seconds")
    return " / ".join(format(record[clock] / divisor[clock], style) for clock in clocks)


FORMATS: dict[str, Callable[[Sequence[Record]], str]] = {
    "peers": format_peers,
    "fit": _format_fit,
    "features": format_features,
}


if __name__ == "__main__":
    update()

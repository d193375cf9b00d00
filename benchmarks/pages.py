"""Fill each ``<!-- results:NAME -->`` in the pages with its table and the table's origin."""

import re
from pathlib import Path

from benchmarks import evidence
from benchmarks.evidence import REPORTS, read_results
from benchmarks.experiment import RefusedTableError, caption, format_table
from benchmarks.quality import (
    backdoors,
    comparison,
    different_classes,
    fine_tuning,
    growth,
    knot_paper,
    leakage,
    mixed_teachers,
    papers,
    probabilities,
    readme_calls,
    shapes,
    site_counts,
)
from fedkd._utils.files import write_text

ROOT = Path(__file__).parents[1]
# The cheapest come first, so that an interrupted command has finished the most tables.
_MODULES = (
    different_classes,
    leakage,
    knot_paper,
    fine_tuning,
    mixed_teachers,
    backdoors,
    readme_calls,
    probabilities,
    papers,
    growth,
    site_counts,
    shapes,
    comparison,
)
EXPERIMENTS = {module.EXPERIMENT.name: module.EXPERIMENT for module in _MODULES}
MARKER = re.compile(r"(<!-- results:(\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


def pages() -> list[Path]:
    """Return the pages that may have tables. ``benchmarks.speed.report`` fills its own."""
    reports = set(REPORTS.glob("*.md")) - {REPORTS / "performance.md"}
    return sorted([ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *reports])


def block(name: str) -> str:
    """Return the table of a marker, followed by its caption.

    Raises:
        RefusedTableError: If there is no such table, or its records are incomplete or mixed.
    """
    if name == "speed":
        return _speed()
    for experiment in EXPERIMENTS.values():
        if name in experiment.tables:
            command = f"python -m benchmarks {experiment.name}"
            try:
                results = experiment.results()
                table = experiment.tables[name](results)
                return f"{table}\n\n{caption(results.used, command)}"
            except RefusedTableError as error:
                raise RefusedTableError(f"{error} Run `{command}`.") from None
    raise RefusedTableError("No experiment has a table of that name.")


def _speed() -> str:
    records = read_results(evidence.RESULTS / "peers.json")
    ratios: dict[str, dict[str, str]] = {}
    for record in records:
        ratios.setdefault(record["tool"], {})[record["job"]] = f"{record['ratio']:.2f}"
    lines = [[tool, *by_job.values()] for tool, by_job in ratios.items()]
    table = format_table(["Wall time ÷ Flower's", *ratios["Flower"]], lines)
    return f"{table}\n\n{caption(records, 'python -m benchmarks.speed.peers')}"


def render(text: str) -> tuple[str, dict[str, str]]:
    """Return a page with current tables, and the reason for each one that was left as it is."""
    refused = {}

    def fill(match: re.Match[str]) -> str:
        try:
            return f"{match[1]}\n{block(match[2])}\n\n{match[3]}"
        except RefusedTableError as error:
            refused[match[2]] = str(error)
            return match[0]

    return MARKER.sub(fill, text), refused


def update_pages() -> dict[str, str]:
    """Write the stored results to the pages and the plot, and return the refused tables."""
    refused = {}
    for page in pages():
        before = page.read_text("utf-8")
        text, reasons = render(before)
        refused |= reasons
        if text != before:
            write_text(page, text)
    for experiment in EXPERIMENTS.values():
        if experiment.draw and not refused.keys() & experiment.tables.keys():
            experiment.draw(experiment.results())
    return refused

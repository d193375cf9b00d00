"""Update the quickstart's table in the docs: ``python -m benchmarks.quality.quickstart``."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import fedkd
from fedkd.app.report.results import load_results
from fedkd.app.report.summary import summarize
from fedkd.app.report.summary_text import overview_header, overview_rows
from fedkd.app.report.terminal.table import format_table

ROOT = Path(__file__).parents[2]
RESULT = ROOT / "benchmarks" / "results" / "quickstart.txt"
PAGES = (ROOT / "README.md", ROOT / "docs" / "index.md")

if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        results = load_results(fedkd.run("quickstart", {"run.output_dir": folder}).folder)
        summary = summarize(results)
        table = format_table(overview_header(summary), overview_rows(results, summary))
    previous = RESULT.read_text("utf-8")
    for file in (RESULT, *PAGES):
        file.write_text(file.read_text("utf-8").replace(previous, f"{table}\n"), "utf-8")

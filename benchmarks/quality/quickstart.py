"""Record the quickstart's table for the README: ``python -m benchmarks.quality.quickstart``."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import fedkd
from fedkd.app.report.results import load_results
from fedkd.app.report.summary import summarize
from fedkd.app.report.summary_text import overview_header, overview_rows
from fedkd.app.report.terminal.table import format_table

RESULT = Path(__file__).parents[1] / "results" / "quickstart.txt"

if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        results = load_results(fedkd.run("quickstart", {"run.output_dir": folder}).folder)
        summary = summarize(results)
        table = format_table(overview_header(summary), overview_rows(results, summary))
    RESULT.write_text(f"{table}\n", encoding="utf-8")

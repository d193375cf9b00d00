"""Update the quickstart's table in the docs: ``python -m benchmarks.quality.quickstart``."""

from __future__ import annotations

from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory

import fedkd
from fedkd.app.report.summary_text import print_results

ROOT = Path(__file__).parents[2]
RESULT = ROOT / "benchmarks" / "results" / "quickstart.txt"
PAGES = (ROOT / "README.md", ROOT / "docs" / "index.md")

if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        result = fedkd.run("quickstart", {"run.output_dir": folder})
        with redirect_stdout(StringIO()) as printed:
            print_results(result.folder)
    table, _, _ = printed.getvalue().partition("\n\n")
    previous = RESULT.read_text("utf-8")
    for file in (RESULT, *PAGES):
        file.write_text(file.read_text("utf-8").replace(previous, f"{table}\n"), "utf-8")

"""Update the quickstart's table in the docs: ``python -m benchmarks.quality.quickstart``."""

from pathlib import Path
from tempfile import TemporaryDirectory

import fedkd

ROOT = Path(__file__).parents[2]
RESULT = ROOT / "benchmarks" / "results" / "quickstart.txt"
PAGES = (ROOT / "README.md", ROOT / "docs" / "index.md")

if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        result = fedkd.run("quickstart", {"run.output_dir": folder})
        _verdict, table, _fields = str(result).split("\n\n")
    previous = RESULT.read_text("utf-8")
    for file in (RESULT, *PAGES):
        file.write_text(file.read_text("utf-8").replace(previous, f"{table}\n"), "utf-8")

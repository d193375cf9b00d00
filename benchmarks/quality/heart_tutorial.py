"""Record the output that docs/heart-disease.md quotes, by running the page's own commands.

Run ``python -m benchmarks.quality.heart_tutorial``. The deployment is left out, because its noise
is secret and differs between jobs.
"""

from __future__ import annotations

import re
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.shell import run_script, shell_script

PAGE = Path(__file__).parents[2] / "docs" / "heart-disease.md"
RESULT = Path(__file__).parents[1] / "results" / "heart_tutorial.txt"


def _without_progress(arguments: list[str]) -> list[str]:
    return [*arguments, "--quiet"] if arguments[0] == "run" else arguments


def main() -> None:
    """Store each ``fedkd run`` command with its output."""
    simulation, _ = re.split(r"^## .*Deploy.*", PAGE.read_text("utf-8"), flags=re.MULTILINE)
    with TemporaryDirectory() as folder, chdir(folder):
        outputs = run_script(shell_script(simulation), _without_progress)
    runs = [command for command in outputs if command.startswith("run ")]
    transcript = "\n".join(f"$ fedkd {command}\n{outputs[command]}" for command in runs)
    RESULT.write_text(transcript.replace(f"{folder}/", ""), encoding="utf-8")


if __name__ == "__main__":
    main()

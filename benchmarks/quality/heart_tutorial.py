"""Record the output that docs/heart-disease.md quotes, by running the page's own commands.

Run ``python -m benchmarks.quality.heart_tutorial``.
"""

import shutil
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.shell import run_script, shell_script

PAGE = Path(__file__).parents[2] / "docs" / "heart-disease.md"
RESULT = Path(__file__).parents[1] / "results" / "heart_tutorial.txt"
PLOT = PAGE.parent / "assets" / "privacy-utility.png"
RECORDED_COMMANDS = ("run", "sweep")


def _for_recording(arguments: list[str]) -> list[str]:
    if arguments[0] not in RECORDED_COMMANDS:
        return arguments
    return [*arguments, "--quiet", "--set", "run.seeded_noise=true"]


def main() -> None:
    """Store each run and sweep with its output, and the sweep's plot."""
    with TemporaryDirectory() as folder, chdir(folder):
        outputs = run_script(shell_script(PAGE.read_text("utf-8")), _for_recording)
        shutil.copy(Path("runs/heart-disease/sweep", PLOT.name), PLOT)
    runs = [command for command in outputs if command.startswith(RECORDED_COMMANDS)]
    transcript = "\n".join(f"$ fedkd {command}\n{outputs[command]}" for command in runs)
    RESULT.write_text(transcript.replace(f"{folder}/", ""), encoding="utf-8")


if __name__ == "__main__":
    main()

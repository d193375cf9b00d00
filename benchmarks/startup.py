"""Measure the CPU time of common CLI commands relative to ``import torch``.

    python benchmarks/startup.py --json benchmarks/results/startup.json

Each command runs in a new process. Times are medians, excluding one warm-up run. The targets were
set on a machine that imports torch in 1.2 seconds, so times are normalized to that machine.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.problems import arguments, machine, report
from benchmarks.scale import cpu_seconds

FEDKD, TEXT = (sys.executable, "-m", "fedkd"), "Our flight was cancelled and everyone was furious."
COMMANDS = {
    "import torch": ((sys.executable, "-c", "import torch"), None),
    "fedkd run quickstart": ((*FEDKD, "run", "quickstart", "--fresh"), 7.0),
    "fedkd check quickstart": ((*FEDKD, "check", "quickstart"), 1.5),
    "fedkd predict RUN TEXT": ((*FEDKD, "predict", "runs/quickstart", TEXT), 2.0),
}
REPEATS = 7
REFERENCE_IMPORT_SECONDS = 1.2  # `import torch` on the machine used to set the targets


def time_command(command: Sequence[str], folder: str) -> float:
    """Run a command and return its CPU seconds, including subprocesses."""
    before = cpu_seconds()
    subprocess.run(command, cwd=folder, check=True, capture_output=True)
    return cpu_seconds() - before


def main(command_line: Sequence[str] | None = None) -> None:
    options = arguments(__doc__).parse_args(command_line)
    with tempfile.TemporaryDirectory() as folder:
        timings = [
            {name: time_command(command, folder) for name, (command, _) in COMMANDS.items()}
            for _ in range(1 + (3 if options.quick else REPEATS))
        ]
    seconds = {name: median(repeat[name] for repeat in timings[1:]) for name in COMMANDS}
    rows = []
    for name, (_, target) in COMMANDS.items():
        normalized = seconds[name] / seconds["import torch"] * REFERENCE_IMPORT_SECONDS
        row = {
            "command": name,
            "seconds": round(seconds[name], 2),
            "normalized_seconds": round(normalized, 2),
        }
        met = "met" if normalized <= (target or normalized) else "MISSED"
        rows.append({**row, "target": f"<= {target:g} s: {met}" if target else ""})
    report(rows, machine(), options.json)


if __name__ == "__main__":
    main()

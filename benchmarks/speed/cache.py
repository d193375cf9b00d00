"""CPU time of adding a method to a finished MiniLM run, including process start-up.

Usage: ``python -m benchmarks.speed.cache benchmarks/results/cache.json``
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from fedkd._utils.files import write_json

SCENARIO = """
name = "cache"
data.source = "banking77"
data.max_samples = 5000
data.transfer = { from = "train", max_samples = 1500 }
clients = { count = 4 }
teacher = { model = "encoder", name = "sentence-transformers/all-MiniLM-L6-v2" }
student = { model = "encoder", name = "sentence-transformers/all-MiniLM-L6-v2" }
"""


def cpu_seconds(folder: Path, *methods: str) -> float:
    """Run the scenario with these methods in a new process, with its cache in ``folder``."""
    tables = "".join(f'[[method]]\nname = "{name}"\n' for name in methods)
    (folder / "cache.toml").write_text(SCENARIO + tables)
    command, before = [sys.executable, "-m", "fedkd", "run", "cache.toml"], sum(os.times()[2:4])
    subprocess.run(command, cwd=folder, env=os.environ | {"FEDKD_CACHE": ""}, check=True)
    return round(sum(os.times()[2:4]) - before, 1)


if __name__ == "__main__":
    with TemporaryDirectory() as scratch:
        first, added = cpu_seconds(Path(scratch), "knot"), cpu_seconds(Path(scratch), "knot", "kd")
    write_json(Path(sys.argv[1]), {"first_run": first, "adding_kd": added, "ratio": added / first})

"""The stored results of one small run, so that tests of reports need not train anything.

``stored/`` has the files that the opening of a report and a model card are made from, without any
samples or weights. ``test_stored_run.py`` fails when a real run's files have other fields. Then
regenerate them with::

    python -m tests.app.report.stored_run

For results with chosen seeds, clients or methods, use ``fake_run.py`` instead.
"""

import shutil
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from fedkd._utils.format_version import write_marker
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import read_result
from tests.end_to_end.small import run

STORED = Path(__file__).with_name("stored")
PATTERNS = (
    "scenario.toml",
    "federation.json",
    "result.json",
    "ledger.jsonl",
    "clients/*/ledger.jsonl",
    "students/**/fedkd.json",
    "students/**/README.md",
)
MODEL = {"model": "bow", "max_steps": 20}
SCENARIO = {
    "name": "stored",
    "seeds": [0],
    "data": {"source": "generated:moods", "max_samples": 400, "transfer": {"max_samples": 150}},
    "clients": {"count": 2},
    "teacher": MODEL,
    "student": MODEL,
    "method": [{"name": "knot"}],
    "algorithm": {"rounds": 2},
}


def real_run(folder: Path) -> Path:
    """Run anchored rounds without differential privacy, and return the directory of the seed."""
    with chdir(folder):  # The default `run.output_dir` is relative, so no file names this machine.
        return run(parse_scenario(SCENARIO)).root.resolve()


def result_files(root: Path) -> list[Path]:
    """Return the files to store, relative to the directory of their seed."""
    return sorted(file.relative_to(root) for pattern in PATTERNS for file in root.glob(pattern))


def restore(folder: Path) -> Path:
    """Copy the stored results into ``folder`` as the completed seed 0, and return ``folder``."""
    seed = RunDirectory(shutil.copytree(STORED, folder / "0"))
    (method,) = read_result(seed).methods
    (seed.root / "student").symlink_to(seed.student(method))
    (seed.root / "DONE").touch()
    write_marker(seed.root)
    return folder


def regenerate() -> None:
    """Replace the stored results with those of a new run."""
    with TemporaryDirectory() as folder:
        root = real_run(Path(folder))
        shutil.rmtree(STORED, ignore_errors=True)
        for file in result_files(root):
            (STORED / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(root / file, STORED / file)


if __name__ == "__main__":
    regenerate()

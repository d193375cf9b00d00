"""Commands report corrupted run directories as errors, without tracebacks."""

import json
import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from fedkd.app.report.charts import clients
from fedkd.app.report.sections import audit
from fedkd.federation.run_directory import RunDirectory
from tests.app.cli.commands import SCENARIO, CliResult, fedkd

INVALID_VALUES: tuple[Any, ...] = (None, 0, -1, "x", [], {}, [1], {"a": 1}, float("inf"))


@pytest.fixture(scope="module")
def project_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a two-client scenario and its completed run."""
    folder = tmp_path_factory.mktemp("finished")
    scenario = (
        SCENARIO.replace("[0, 1]", "[0]").replace("500", "150").replace("count = 4", "count = 2")
    )
    (folder / "tiny.toml").write_text(scenario.replace("epochs = 2", "epochs = 1"))
    assert fedkd("run", "tiny.toml", cwd=folder).returncode == 0
    return folder


def corrupt(file: Path, others: list[Path], rng: random.Random) -> None:
    """Randomly delete, replace, truncate or modify a file."""
    content = bytearray(file.read_bytes())
    match rng.choice(("gone", "folder", "cut", "bytes", "other", "value", "value")):
        case "gone":
            file.unlink()
        case "folder":
            file.unlink()
            file.mkdir()
        case "cut":
            file.write_bytes(content[: rng.randrange(len(content) + 1)])
        case "bytes" if content:
            for _ in range(9):
                content[rng.randrange(len(content))] = rng.randrange(256)
            file.write_bytes(content)
        case "other":
            file.write_bytes(rng.choice(others).read_bytes())
        case _ if file.suffix == ".json":
            file.write_text(json.dumps(mutate(json.loads(content), rng)))


def mutate(value: Any, rng: random.Random) -> Any:
    """Replace a random element of a nested JSON value with an invalid one."""
    if not isinstance(value, dict | list) or not value or rng.random() < 0.1:
        return rng.choice(INVALID_VALUES)
    key = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
    value[key] = mutate(value[key], rng)
    return value


def run_on_corrupted_copies(
    project_dir: Path, work: Path, trials: range, *commands: tuple[str, ...]
) -> list[CliResult]:
    """Run the commands on one randomly corrupted copy of a run per trial."""
    files = [f for f in sorted(project_dir.rglob("*")) if f.is_file() and f.name != "tiny.toml"]
    results = []
    for trial in trials:
        rng, copy = random.Random(trial), work / str(trial)
        shutil.copytree(project_dir, copy, symlinks=True)
        file = copy / rng.choice(files).relative_to(project_dir)
        if not file.is_symlink():
            corrupt(file, files, rng)
        if rng.random() < 0.5:
            for mark in copy.rglob("DONE"):
                mark.unlink()
        results += [fedkd(*command, cwd=copy) for command in commands]  # A crash fails the test.
        shutil.rmtree(copy)
    return results


@pytest.fixture(autouse=True)
def _skip_plots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip plotting, which dominates the run time."""
    for module in (audit, clients):
        monkeypatch.setattr(module, "draw_svg", lambda *_, **__: "", raising=False)


def read_commands(run: str) -> tuple[tuple[str, ...], ...]:
    """Return the commands that read results."""
    return ("predict", run, "hello"), ("ledger", run), ("report", run)


@pytest.mark.slow
def test_commands_report_corrupted_runs_without_crashing(
    completed_run: RunDirectory, tmp_path: Path
) -> None:
    results = run_on_corrupted_copies(
        completed_run.root.parents[2], tmp_path, range(6), *read_commands("small")
    )
    assert {result.returncode for result in results} == {0, 2}
    assert all("fedkd: " in result.stderr for result in results if result.returncode)


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("part", range(5))
def test_resuming_corrupted_runs_never_crashes(project_dir, tmp_path, part: int) -> None:
    trials = range(100 * part, 100 * (part + 1))
    commands = *read_commands("runs/tiny"), ("run", "tiny.toml", "--quiet")
    assert len(run_on_corrupted_copies(project_dir, tmp_path, trials, *commands)) == 400

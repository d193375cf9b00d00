"""Results that a disk or a hand has damaged give messages, never tracebacks."""

from __future__ import annotations

import json
import random
import shutil
from pathlib import Path
from typing import Any

import pytest

from fedkd.report.charts import clients, methods
from fedkd.report.sections import audit, sharpness, subclasses
from fedkd.run_directory import RunDirectory
from tests.test_cli import SCENARIO, Done, fedkd

ODD: tuple[Any, ...] = (None, 0, -1, "x", [], {}, [1], {"a": 1}, float("inf"))


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a scenario of two light clients, run to its end."""
    folder = tmp_path_factory.mktemp("finished")
    light = (
        SCENARIO.replace("[0, 1]", "[0]").replace("500", "150").replace("count = 4", "count = 2")
    )
    (folder / "tiny.toml").write_text(light.replace("epochs = 2", "epochs = 1"))
    assert fedkd("run", "tiny.toml", cwd=folder).returncode == 0
    return folder


def damage(file: Path, others: list[Path], draw: random.Random) -> None:
    """Do to a file what disks, editors and hurried people do."""
    content = bytearray(file.read_bytes())
    match draw.choice(("gone", "folder", "cut", "bytes", "other", "value", "value")):
        case "gone":
            file.unlink()
        case "folder":
            file.unlink()
            file.mkdir()
        case "cut":
            file.write_bytes(content[: draw.randrange(len(content) + 1)])
        case "bytes" if content:
            for _ in range(9):
                content[draw.randrange(len(content))] = draw.randrange(256)
            file.write_bytes(content)
        case "other":
            file.write_bytes(draw.choice(others).read_bytes())
        case _ if file.suffix == ".json":
            file.write_text(json.dumps(changed(json.loads(content), draw)))


def changed(value: Any, draw: random.Random) -> Any:
    """Return a value with an odd one somewhere in it."""
    if not isinstance(value, dict | list) or not value or draw.random() < 0.1:
        return draw.choice(ODD)
    key = draw.choice(list(value) if isinstance(value, dict) else range(len(value)))
    value[key] = changed(value[key], draw)
    return value


def tell(finished: Path, work: Path, trials: range, *commands: tuple[str, ...]) -> list[Done]:
    """Damage copies of a run, each in its own way, and return what the commands came to."""
    files = [f for f in sorted(finished.rglob("*")) if f.is_file() and f.name != "tiny.toml"]
    done = []
    for trial in trials:
        draw, copy = random.Random(trial), work / str(trial)
        shutil.copytree(finished, copy, symlinks=True)
        file = copy / draw.choice(files).relative_to(finished)
        if not file.is_symlink():
            damage(file, files, draw)
        if draw.random() < 0.5:
            for mark in copy.rglob("DONE"):
                mark.unlink()
        done += [fedkd(*command, cwd=copy) for command in commands]  # another error ends the test
        shutil.rmtree(copy)
    return done


@pytest.fixture(autouse=True)
def _draw_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave out the drawings, which take most of the time."""
    for module in (audit, methods, clients, sharpness, subclasses):
        monkeypatch.setattr(module, "draw_svg", lambda *_, **__: "", raising=False)


def reading(run: str) -> tuple[tuple[str, ...], ...]:
    """Return the commands that read results."""
    return (
        *(("predict", run, "hello"), ("ledger", run), ("report", run)),
        *(("list", "runs"), ("show", run), ("compare", run, run), ("export", run, "--to", "csv")),
    )


def test_damaged_results_are_told(honest: RunDirectory, tmp_path: Path) -> None:
    done = tell(honest.root.parents[2], tmp_path, range(6), *reading("small"))
    assert {one.returncode for one in done} == {0, 2}
    assert all(
        "Expected" in one.stderr or "ledgers" in one.stderr for one in done if one.returncode
    )


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("part", range(5))
def test_runs_go_on_from_damaged_results_or_say_why(finished, tmp_path, part: int) -> None:
    trials = range(100 * part, 100 * (part + 1))
    commands = *reading("runs/tiny"), ("run", "tiny.toml", "--quiet")
    assert len(tell(finished, tmp_path, trials, *commands)) == 800

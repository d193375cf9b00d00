"""The command line, as a user meets it: its output and its exit code."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import re
import struct
import subprocess
import sys
import termios
from contextlib import chdir, redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from io import BytesIO, StringIO, TextIOWrapper
from pathlib import Path

import pytest

from fedkd import __version__ as fedkd_version
from fedkd.cli.app import main
from fedkd.cli.arguments import complete_scenario

SCENARIO = """
name = "tiny"
seeds = [0, 1]
[data]
source = "generated:moods"
domain_column = "domain"
max_samples = 500
transfer = { max_samples = 100 }
[labels]
geometry = "coordinates"
[clients]
count = 4
partition = { by = "domain" }
[teacher]
epochs = 2
[student]
epochs = 2
[[method]]
name = "knot"
[[method]]
name = "cross-entropy"
"""


@dataclass(frozen=True)
class Done:
    """What a command came to."""

    returncode: int
    stdout: str
    stderr: str


def fedkd(*arguments: str, cwd: Path) -> Done:
    """Run a command in this process, which knows fedkd's heavy imports already."""
    output, errors = StringIO(), StringIO()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit) as end:
        patch.setattr(sys, "argv", ["fedkd", *arguments])
        patch.setenv("NO_COLOR", "1")
        with chdir(cwd), redirect_stdout(output), redirect_stderr(errors):
            main()
    return Done(int(end.value.code or 0), output.getvalue(), errors.getvalue())


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("home")
    (folder / "tiny.toml").write_text(SCENARIO)
    done = fedkd("run", "tiny.toml", cwd=folder)
    assert done.returncode == 0, done.stderr
    (folder / "output.txt").write_text(done.stdout)
    return folder


def test_run_prints_the_table_and_writes_report_and_results(home):
    output = (home / "output.txt").read_text()
    assert "knot/mixture/size" in output and "cross-entropy" in output
    assert len(list(home.glob("runs/tiny/*/*/result.json"))) == 2
    assert len(list(home.glob("runs/tiny/*/summary.json"))) == 1
    page = (home / "runs/tiny/report.html").read_text()
    assert "knot/mixture/size" in page and "<svg" in page


def test_result_has_the_promised_keys(home):
    (file, *_) = sorted(home.glob("runs/tiny/*/0/result.json"))
    result = json.loads(file.read_text())
    assert {
        "schema",
        "scenario",
        "seed",
        "methods",
        "baselines",
        "bytes",
        "seconds",
        "clients",
        "hashes",
    } <= set(result)
    measures = {"accuracy", "macro_f1", "semantic_distance", "w1", "nll", "ece"}
    for row in (*result["methods"].values(), *result["baselines"].values()):
        assert measures <= set(row)
    names = {f"teacher/{client}" for client in result["clients"]}
    assert set(result["baselines"]) == names | {
        "teachers-mean",
        "teachers-geometric-mean",
        "ensemble",
        "student-transfer-labels",
        "centralized",
    }
    reached = result["baselines"]["ensemble"]["accuracy"]
    for row in (result["methods"][name] for name in ("knot/mixture/size", "cross-entropy")):
        assert row["accuracy_gap"] == pytest.approx(reached - row["accuracy"])
    assert set(result["hashes"]["student"]) == {"knot/mixture/size", "cross-entropy"}
    assert all(set(count) == {"up", "down"} for count in result["bytes"].values())
    assert {p.name for p in file.parent.iterdir()} >= {
        "scenario.toml",
        "environment.json",
        "metrics.jsonl",
        "ledger.jsonl",
        "events.jsonl",
        "teacher_predictions",
        "student",
        "DONE",
    }


def test_check_tells_the_plan_and_touches_nothing(tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    done = fedkd("check", "tiny.toml", "--set", "method.0.weights=bias", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    for word in ("knot/mixture/bias", "travel", "kB", "bias vector", "transfer", "few for a bag"):
        assert word in done.stdout
    assert [p.name for p in tmp_path.iterdir()] == ["tiny.toml"]


@pytest.mark.parametrize(
    ("grid", "change", "told"),
    [
        ("student.hidden_size=[0,8]", "sweep.method_index=1", "2 settings × 2 seeds = 4 runs"),
        ("student.hidden_size=[0,8]", "sweep.objective=test/acuracy", "Try 'test/accuracy'"),
        ("student.hidden_size=[0,8]", "sweep.method_index=2", "sweep.method_index=2 to be below 2"),
        ("clients.count=[4,900]", "sweep.method_index=1", "clients.count=900 to be at most"),
    ],
)
def test_check_looks_at_a_sweep_as_the_sweep_will(home, grid, change, told):
    done = fedkd("check", "tiny.toml", "--set", f"sweep.grid.{grid}", "--set", change, cwd=home)
    assert told in done.stdout + done.stderr
    assert done.returncode == (0 if "runs" in told else 2)


def test_a_sweep_tells_what_is_odd_about_its_best_setting(tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    changes = (
        "--set",
        "seeds=[0]",
        "--set",
        "data.transfer.max_samples=5",
        "--set",
        "data.max_samples=100",
    )
    done = fedkd("sweep", "tiny.toml", "--grid", "student.epochs=[1]", *changes, cwd=tmp_path)
    assert "Best is epochs = 1" in done.stdout
    assert re.search(r"warning  .*its student is untrained", done.stderr)


def test_example_scenarios_are_listed_and_found_by_name_from_anywhere(tmp_path):
    listed = fedkd("scenarios", cwd=tmp_path)
    assert listed.returncode == 0, listed.stderr
    lines = listed.stdout.splitlines()
    assert max(len(line) for line in lines) <= 80
    assert "quickstart " in listed.stdout and all(len(line.split()) > 3 for line in lines)
    done = fedkd("check", "quickstart", cwd=tmp_path)
    assert (done.returncode, "warning" in done.stdout) == (0, False), done.stderr


def test_schema_lists_keys_with_defaults(tmp_path):
    done = fedkd("schema", cwd=tmp_path)
    assert done.returncode == 0
    for word in ("[data.transfer]", "[[method]]", "relative_reg = 0.05", "quorum", "alpha"):
        assert word in done.stdout


def test_predict_names_a_label_for_each_text(home):
    done = fedkd("predict", "runs/tiny", "so glad", "so sad", cwd=home)
    assert done.returncode == 0, done.stderr
    lines = done.stdout.strip().splitlines()
    assert len(lines) == 2 and lines[0].endswith("so glad")
    other = fedkd("predict", "runs/tiny", "so glad", "--method", "cross-entropy", cwd=home)
    assert other.returncode == 0, other.stderr
    wrong = fedkd("predict", "runs/tiny", "so glad", "--method", "magic", cwd=home)
    assert wrong.returncode == 2 and "cross-entropy" in wrong.stderr


def test_report_can_be_written_again(home):
    page = home / "runs/tiny/report.html"
    before = page.read_bytes()
    page.unlink()
    done = fedkd("report", "runs/tiny", cwd=home)
    assert done.returncode == 0, done.stderr
    assert page.read_bytes() == before


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (("run", "absent.toml"), "absent.toml"),
        (("run", "tiny.toml", "--set", "labels.geometri=1"), "geometry"),
        (("run", "tiny.toml", "--set", "data.source=no.csv"), "no.csv"),
        (("check", "tiny.toml", "--set", "method.0.relative_reg=0"), "relative_reg"),
        (("predict", "nowhere", "text"), "nowhere"),
    ],
)
def test_mistakes_are_one_message_without_traceback(arguments, told, tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    done = fedkd(*arguments, cwd=tmp_path)
    assert done.returncode == 2
    assert told in done.stderr
    assert "Traceback" not in done.stderr + done.stdout


def test_the_drawings_of_a_notebook_do_not_matter(tmp_path, monkeypatch):
    monkeypatch.setenv("MPLBACKEND", "module://matplotlib_inline.backend_inline")
    assert fedkd("scenarios", cwd=tmp_path).returncode == 0
    assert os.environ["MPLBACKEND"] == "agg"


def test_interrupted_command_says_that_it_goes_on(tmp_path, monkeypatch):
    def interrupt() -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("fedkd.scenario.load.example_scenarios", interrupt)
    done = fedkd("scenarios", cwd=tmp_path)
    assert (done.returncode, done.stdout) == (130, "")
    assert "goes on from here" in done.stderr


def test_output_survives_a_terminal_that_lacks_characters(tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    terminal = TextIOWrapper(BytesIO(), encoding="cp1252")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit) as end:
        patch.setattr(sys, "argv", ["fedkd", "check", "tiny.toml", "--set", "data.source=ż.csv"])
        with chdir(tmp_path), redirect_stderr(terminal):
            main()
    terminal.flush()
    assert end.value.code == 2 and b"\\u017c.csv" in terminal.buffer.getvalue()  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    "command",
    [
        ("check", "tiny.toml"),
        pytest.param(("report", "runs/tiny"), marks=pytest.mark.slow),
        ("ledger", "runs/tiny"),
        pytest.param(("audit", "runs/tiny", "--max-members", "9"), marks=pytest.mark.slow),
    ],
    ids=lambda command: command[0],
)
def test_a_terminal_of_80_columns_shows_names_and_figures(home, command):
    lines = on_terminal(*command, cwd=home)
    assert max(map(len, lines)) <= 80
    text = "\n".join(lines)
    assert "food" in text or "cross-entropy" in text
    assert re.search(r" \d+(\.\d+)?\b", text) and "Traceback" not in text


def on_terminal(*arguments: str, cwd: Path, columns: int = 80) -> list[str]:
    """Return what a command shows in a real terminal, without colors, but for lines of paths."""
    child, terminal = pty.fork()
    if not child:  # a copy of this process, which knows fedkd's heavy imports already
        fcntl.ioctl(1, termios.TIOCSWINSZ, struct.pack("4H", 24, columns, 0, 0))
        os.chdir(cwd)
        os.environ.pop("COLUMNS", None)
        sys.argv = ["fedkd", *arguments]
        sys.stdout = sys.__stdout__ = open(1, "w", encoding="utf-8", closefd=False)  # noqa: SIM115
        try:
            main()
        finally:
            sys.stdout.flush()
            os._exit(0)
    shown = b""
    with suppress(OSError):  # how a terminal ends
        while block := os.read(terminal, 65536):
            shown += block
    os.waitpid(child, 0)
    os.close(terminal)
    lines = re.sub(r"\x1b\[[\d;?]*[a-zA-Z]", "", shown.decode()).splitlines()
    return [line for line in lines if "runs/tiny" not in line]


def test_results_need_a_folder(tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    (tmp_path / "taken").write_text("")
    for command in ("check", "run"):
        done = fedkd(command, "tiny.toml", "--set", "run.output_dir=taken/here", cwd=tmp_path)
        assert done.returncode == 2 and "run.output_dir='taken/here'" in done.stderr


def test_version_and_slips_of_the_pen(tmp_path):
    assert fedkd("--version", cwd=tmp_path).stdout == f"fedkd {fedkd_version}\n"
    assert fedkd("chekc", cwd=tmp_path).stderr.count("Did you mean 'check'") == 1


def test_the_tab_key_offers_examples_folders_and_scenarios(tmp_path):
    (tmp_path / "mine").mkdir()
    for name in ("mine.toml", "mine.csv", "mine/other.toml"):
        (tmp_path / name).touch()
    with chdir(tmp_path):
        assert complete_scenario("mi") == ["mine/", "mine.toml", "mixed-teachers"]
        assert complete_scenario("mine/") == ["mine/other.toml"]


def test_help_imports_nothing_heavy():
    code = (
        "import sys, fedkd.cli.app\n"
        "heavy = {'torch', 'numpy', 'flwr', 'transformers', 'datasets', 'sklearn', 'matplotlib'}\n"
        "print(sorted(heavy & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"

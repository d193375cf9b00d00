"""Output and exit codes of the command-line interface."""

import fcntl
import json
import os
import pty
import re
import struct
import subprocess
import sys
import termios
from contextlib import chdir, redirect_stderr, suppress
from io import BytesIO, TextIOWrapper
from pathlib import Path

import pytest

from fedkd import __version__ as fedkd_version
from fedkd.app.cli.app import main
from fedkd.app.cli.arguments import complete_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import load_scenario
from fedkd.errors import FedkdError, ModelError, ScenarioError
from fedkd.federation.run_directory import RunDirectory
from tests.app.cli.commands import SCENARIO, fedkd
from tests.errors import codes, raises, run_cli

BRIEF = ("--set", "algorithm.rounds=2", "--set", "teacher.max_steps=10")


@pytest.fixture(scope="module")
def workspace(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("home")
    (folder / "tiny.toml").write_text(SCENARIO)
    result = fedkd("run", "tiny.toml", *BRIEF, cwd=folder)
    assert result.returncode == 0, result.stderr
    (folder / "output.txt").write_text(result.stdout)
    return folder


@pytest.mark.slow
def test_run_prints_the_table_and_writes_report_and_results(workspace):
    output = (workspace / "output.txt").read_text()
    assert "knot/mixture/size" in output and "cross-entropy" in output
    assert len(list(workspace.glob("runs/tiny/*/*/result.json"))) == 2
    assert len(list(workspace.glob("runs/tiny/*/summary.json"))) == 1
    page = (workspace / "runs/tiny/report.html").read_text()
    assert "knot/mixture/size" in page and "<svg" in page


@pytest.mark.slow
def test_run_writes_the_documented_result_keys_and_files(workspace):
    (file, *_) = sorted(workspace.glob("runs/tiny/*/0/result.json"))
    result = json.loads(file.read_text())
    assert {
        "format_version",
        "scenario",
        "seed",
        "methods",
        "baselines",
        "bytes",
        "seconds",
        "clients",
        "hashes",
    } <= set(result)
    client_metrics = {"own_accuracy", "pooled_accuracy", "accuracy"}
    assert set(result["baselines"].pop("client-models")) == client_metrics
    metrics = {"accuracy", "macro_f1", "semantic_distance", "w1", "nll", "ece"}
    for row in (*result["methods"].values(), *result["baselines"].values()):
        assert metrics <= set(row)
    names = {f"teacher/{client}" for client in result["clients"]}
    assert set(result["baselines"]) == names | {
        "teachers-mean",
        "teachers-geometric-mean",
        "ensemble",
        "student-transfer-labels",
        "centralized",
        "centralized+site",
    }
    ensemble_accuracy = result["baselines"]["ensemble"]["accuracy"]
    for row in (result["methods"][name] for name in ("knot/mixture/size", "cross-entropy")):
        assert row["accuracy_gap"] == pytest.approx(ensemble_accuracy - row["accuracy"])
    assert set(result["hashes"]["student"]) == {"knot/mixture/size", "cross-entropy"}
    assert all(set(count) == {"up", "down"} for count in result["bytes"].values())
    assert {p.name for p in file.parent.iterdir()} >= {
        "scenario.toml",
        "environment.json",
        "ledger.jsonl",
        "events.jsonl",
        "teacher_predictions",
        "student",
        "DONE",
    }


@pytest.mark.slow
def test_check_prints_the_plan_without_writing_files(tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    result = fedkd("check", "tiny.toml", "--set", "method.0.weights=bias", cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    with chdir(tmp_path):
        plan = make_plan(load_scenario("tiny.toml", ["method.0.weights=bias"]))
    assert "small_transfer_set" in codes(plan.warnings)
    for text in ("knot/mixture/bias", "travel", "kB", "transfer", *plan.warnings):
        assert text in result.stdout
    assert [p.name for p in tmp_path.iterdir()] == ["tiny.toml"]


@pytest.mark.slow
def test_check_prints_the_number_of_sweep_trials_seeds_and_runs(workspace):
    grid = "sweep.grid.student.hidden_size=[0,8]"
    result = fedkd("check", "tiny.toml", "--set", grid, cwd=workspace)
    assert result.returncode == 0, result.stderr
    assert re.findall(r"\d+", result.stdout.splitlines()[-1]) == ["2", "2", "4"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("override", "fields"),
    [
        ("sweep.objective=test/acuracy", {"key": "sweep.objective", "suggestion": "test/accuracy"}),
        ("sweep.grid.clients.count=[4,900]", {"key": "clients.count", "value": 900}),
    ],
)
def test_check_rejects_invalid_sweeps(workspace, override, fields):
    grid = "sweep.grid.student.hidden_size=[0,8]"
    with raises(FedkdError, **fields):
        run_cli("check", "tiny.toml", "--set", grid, "--set", override, cwd=workspace)


@pytest.mark.slow
def test_sweep_prints_the_warnings_of_its_trials(tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    changes = (
        "--set",
        "seeds=[0]",
        "--set",
        "data.transfer.max_samples=5",
        "--set",
        "student.learning_rate=1e-30",  # leaves the student untrained
        "--set",
        "algorithm={name='one-shot'}",
        "--set",
        "data.max_samples=100",
        "--set",
        "aggregation.instance_weights=none",
    )
    result = fedkd("sweep", "tiny.toml", "--grid", "student.epochs=[1]", *changes, cwd=tmp_path)
    assert result.returncode == 0 and re.search(r"^knot\S* +0\.\d+$", result.stdout, re.M)
    (seed,) = tmp_path.glob("runs/tiny/*/0")
    warnings = RunDirectory(seed).warnings()
    assert warnings and all(warning in result.stderr for warning in warnings)


@pytest.mark.slow
def test_example_scenarios_are_listed_and_resolved_by_name(tmp_path):
    listed = fedkd("scenarios", cwd=tmp_path)
    assert listed.returncode == 0, listed.stderr
    lines = listed.stdout.splitlines()
    # A path is never wrapped, so that it can be copied.
    assert max(len(re.sub(r"\S+NAME\.toml$", "", line)) for line in lines) <= 80
    assert "quickstart " in listed.stdout
    assert all(len(line.split()) > 3 for line in lines if line[:1].islower())
    result = fedkd("check", "generated-emotions", cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    assert "warning" not in result.stdout
    (other,) = (line for line in result.stdout.splitlines() if line.startswith("experiment"))
    assert "cross-entropy" in other


def test_schema_prints_json_with_defaults(tmp_path):
    result = fedkd("schema", cwd=tmp_path)
    assert result.returncode == 0
    run = json.loads(result.stdout)["$defs"]["ExecutionConfig"]
    assert run["properties"]["backend"]["default"] == "inline"


@pytest.mark.slow
def test_cli_predict_prints_one_line_per_text_and_rejects_unknown_distillation_method(workspace):
    result = fedkd("predict", "runs/tiny", "so glad", "so sad", cwd=workspace)
    assert result.returncode == 0, result.stderr
    header, *lines = result.stdout.strip().splitlines()
    assert header.split() == ["prediction", "probability", "input"]
    assert len(lines) == 2 and lines[0][header.index("input") :] == "so glad"
    other = fedkd("predict", "runs/tiny", "so glad", "--method", "cross-entropy", cwd=workspace)
    assert other.returncode == 0, other.stderr
    with raises(ModelError, key="method", value="magic", mentions="cross-entropy"):
        run_cli("predict", "runs/tiny", "so glad", "--method", "magic", cwd=workspace)


@pytest.mark.slow
def test_report_command_regenerates_an_identical_page(workspace):
    page = workspace / "runs/tiny/report.html"
    before = page.read_bytes()
    page.unlink()
    result = fedkd("report", "runs/tiny", cwd=workspace)
    assert result.returncode == 0, result.stderr
    assert page.read_bytes() == before


@pytest.mark.parametrize(
    ("arguments", "fields"),
    [
        (("run", "absent.toml"), {"key": "scenario", "value": "absent.toml"}),
        (("run", "tiny.toml", "--set", "labels.geometri=1"), {"suggestion": "geometry"}),
        (("run", "tiny.toml", "--set", "data.source=no.csv"), {"key": "data.source"}),
        (
            ("check", "tiny.toml", "--set", "method.0.relative_reg=0"),
            {"key": "method.0.relative_reg"},
        ),
        (("predict", "nowhere", "text"), {"code": "no_completed_run", "value": "nowhere"}),
    ],
)
def test_user_errors_are_printed_without_a_traceback(arguments, fields, tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    with raises(FedkdError, **fields) as caught:
        run_cli(*arguments, cwd=tmp_path)
    result = fedkd(*arguments, cwd=tmp_path)
    assert result.returncode == 2
    assert str(caught.value) in result.stderr
    assert "Traceback" not in result.stderr + result.stdout


@pytest.mark.slow
def test_cli_overrides_an_inherited_matplotlib_backend(tmp_path, monkeypatch):
    monkeypatch.setenv("MPLBACKEND", "module://matplotlib_inline.backend_inline")
    assert fedkd("scenarios", cwd=tmp_path).returncode == 0
    assert os.environ["MPLBACKEND"] == "agg"


def test_interrupted_command_prints_a_message_and_exits_with_130(tmp_path, monkeypatch):
    def interrupt() -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("fedkd.app.scenario.load.example_scenarios", interrupt)
    result = fedkd("scenarios", cwd=tmp_path)
    assert (result.returncode, result.stdout) == (130, "")
    assert result.stderr.strip().startswith("fedkd: ")


def test_unencodable_output_is_escaped(tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    terminal = TextIOWrapper(BytesIO(), encoding="cp1252")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit) as end:
        patch.setattr(sys, "argv", ["fedkd", "check", "tiny.toml", "--set", "data.source=ż.csv"])
        with chdir(tmp_path), redirect_stderr(terminal):
            main()
    terminal.flush()
    assert end.value.code == 2 and b"\\u017c.csv" in terminal.buffer.getvalue()  # type: ignore[attr-defined]


@pytest.mark.slow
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
def test_output_fits_an_80_column_terminal(workspace, command):
    lines = run_in_terminal(*command, cwd=workspace)
    assert max(map(len, lines)) <= 80
    text = "\n".join(lines)
    assert "food" in text or "cross-entropy" in text
    assert re.search(r" \d+(\.\d+)?\b", text) and "Traceback" not in text


def run_in_terminal(*arguments: str, cwd: Path, columns: int = 80) -> list[str]:
    """Run a command in a pseudo-terminal; return its output without colors or lines with paths."""
    child, terminal = pty.fork()
    if not child:  # Forking avoids repeating the slow imports.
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
    output = b""
    with suppress(OSError):  # Reading a closed pseudo-terminal raises EIO.
        while chunk := os.read(terminal, 65536):
            output += chunk
    os.waitpid(child, 0)
    os.close(terminal)
    lines = re.sub(r"\x1b\[[\d;?]*[a-zA-Z]", "", output.decode()).splitlines()
    return [line for line in lines if "runs/tiny" not in line]


def test_unwritable_output_directory_is_rejected(tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    (tmp_path / "taken").write_text("")
    for command in ("check", "run"):
        with raises(ScenarioError, key="run.output_dir", value="taken/here"):
            run_cli(command, "tiny.toml", "--set", "run.output_dir=taken/here", cwd=tmp_path)


@pytest.mark.parametrize("url", ["s3://bucket/runs", "s3:/bucket", "simplecache::gs://bucket"])
def test_url_as_output_directory_is_rejected_before_anything_is_written(url, tmp_path):
    (tmp_path / "tiny.toml").write_text(SCENARIO)
    for command in (["check"], ["run"], ["sweep", "--grid", "student.epochs=[1]"]):
        with raises(ScenarioError, key="run.output_dir", value=url, code="invalid_value"):
            run_cli(*command, "tiny.toml", "--set", f"run.output_dir={url}", cwd=tmp_path)
    assert [file.name for file in tmp_path.iterdir()] == ["tiny.toml"]


def test_version_option_prints_the_version(tmp_path):
    assert fedkd("--version", cwd=tmp_path).stdout == f"fedkd {fedkd_version}\n"


def test_misspelled_command_gets_exactly_one_suggestion(tmp_path):
    assert fedkd("chekc", cwd=tmp_path).stderr.count("'check'") == 1


def test_shell_completion_offers_directories_scenario_files_and_examples(tmp_path):
    (tmp_path / "mine").mkdir()
    for name in ("mine.toml", "mine.csv", "mine/other.toml"):
        (tmp_path / name).touch()
    with chdir(tmp_path):
        assert complete_scenario("mi") == ["mine/", "mine.toml", "mixed-teachers"]
        assert complete_scenario("mine/") == ["mine/other.toml"]


def test_cli_imports_heavy_dependencies_lazily():
    code = (
        "import sys, fedkd.app.cli.app\n"
        "heavy = {'torch', 'numpy', 'flwr', 'transformers', 'datasets', 'sklearn', 'matplotlib'}\n"
        "print(sorted(heavy & set(sys.modules)))"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert result.stdout.strip() == "[]"

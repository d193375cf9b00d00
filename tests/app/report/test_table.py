"""Tests of terminal table layout at different widths."""

import math
import re
import shlex
import sys
from io import StringIO
from pathlib import Path

import pytest
from rich.cells import cell_len

from fedkd._utils.files import read_json, write_json
from fedkd._utils.json_lines import append_jsonl
from fedkd.app.report.layout import write_page
from fedkd.app.report.sections.scores import scores_section
from fedkd.app.report.summary import summarize
from fedkd.app.report.summary_text import local_baseline
from fedkd.app.report.terminal.table import format_field, print_table
from fedkd.app.run.run_result import RunResults
from fedkd.errors import Notice
from fedkd.federation.run_lookup import completed_seeds, record_last_run
from fedkd.results.seed_result import load_results
from fedkd.results.seed_warnings import MAX_WARNINGS
from tests.app.report.fake_run import METHODS, write_fake_run

HEADER = ["", "accuracy", "Δ to cross-entropy"]
ROWS = [
    ["entropy-matched/knot/sum/size", "0.412 ± 0.031", "−0.104 ± 0.020"],
    ["kd", "0.380 ± 0.120", "–"],
]


class Terminal(StringIO):
    def isatty(self) -> bool:
        return True


def print_results(folder: Path) -> None:
    print(RunResults(folder, tuple(completed_seeds(folder)), Path("report.html")))


def printed_on_terminal(monkeypatch: pytest.MonkeyPatch, width: int, *rows: list[str]) -> list[str]:
    """Return the lines of the table, without colors, on a terminal of this width."""
    terminal = Terminal()
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setenv("TERM", "xterm")
    print_table(HEADER, rows or ROWS)
    return re.sub(r"\x1b\[[\d;]*m", "", terminal.getvalue()).splitlines()


def test_redirected_table_has_one_aligned_line_per_row(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(HEADER, ROWS)
    assert capsys.readouterr().out.splitlines() == [
        "                                    accuracy  Δ to cross-entropy",
        "entropy-matched/knot/sum/size  0.412 ± 0.031      -0.104 ± 0.020",
        "kd                             0.380 ± 0.120                   –",
    ]


def test_table_is_not_wrapped_on_wide_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(printed_on_terminal(monkeypatch, 80)) == 3


def test_columns_continue_below_on_narrow_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    assert printed_on_terminal(monkeypatch, 50)[2:] == [
        "kd                             0.380 ± 0.120",
        "",
        "                               Δ to cross-entropy",
        "entropy-matched/knot/sum/size      -0.104 ± 0.020",
        "kd                                              –",
    ]


@pytest.mark.parametrize(
    "name", ["x" * 300, "a-very-long-name/" * 30, "漢字" * 40, "red\x1b[31m\n" * 9]
)
@pytest.mark.parametrize("width", [30, 50, 80])
def test_table_truncates_long_names_but_not_numbers(
    monkeypatch: pytest.MonkeyPatch, name: str, width: int
) -> None:
    lines = printed_on_terminal(monkeypatch, width, [name, "0.412 ± 0.031", "-0.104 ± 0.020"])
    assert max(map(cell_len, lines)) <= width
    assert {"0.412", "0.031", "-0.104", "0.020"} <= set(" ".join(lines).split())
    assert len(lines) <= 7


def test_results_table_lists_students_between_baselines_in_80_columns(five_seeds, capsys) -> None:
    print_results(five_seeds)
    _, *lines = capsys.readouterr().out.split("\n\n")[0].splitlines()
    assert [line.split("  ")[0] for line in lines] == ["each site alone", *METHODS, "pooled data"]
    assert max(map(cell_len, lines)) <= 80


def test_single_teacher_baseline_leaves_out_adversaries(tmp_path: Path) -> None:
    file = write_fake_run(tmp_path, seeds=[0], clients=["a", "b", "c"], rows=90) / "0/result.json"
    result = read_json(file)
    for name, accuracy in (("a", 0.0), ("b", 0.6), ("c", 0.8)):
        result["baselines"][f"teacher/{name}"]["accuracy"] = accuracy
    result["clients"]["a"]["adversary"] = True
    write_json(file, result)
    assert local_baseline(summarize(load_results(tmp_path))).mean("accuracy") == pytest.approx(0.7)


def test_results_show_what_the_server_achieves_without_clients(tmp_path: Path, capsys) -> None:
    file = write_fake_run(tmp_path, seeds=[0], rows=90) / "0" / "result.json"
    result = read_json(file)
    result["baselines"]["server-model"] = result["baselines"]["centralized"] | {"accuracy": 0.987}
    write_json(file, result)
    print_results(tmp_path)
    assert re.search(r"server alone +0\.987", capsys.readouterr().out)


def test_metrics_table_shows_one_teacher_if_there_are_many(tmp_path: Path) -> None:
    clients = [f"client-{index}" for index in range(9)]
    folder = write_fake_run(tmp_path, seeds=[0], clients=clients, rows=90)
    summary = summarize(load_results(folder))
    main_table = scores_section(summary).split("<table")[1].split("</table")[0].replace("<wbr>", "")
    names = re.findall(r"<tr[^>]*>\s*<td[^>]*>([^<\s]+)", main_table)
    assert sum(name.startswith("teacher/") for name in names) == 1
    assert names[names.index("knot/sum/size") + 1] == "entropy-matched/knot/sum/size"


def test_results_state_the_test_set_confidence_interval(tmp_path: Path, capsys) -> None:
    file = write_fake_run(tmp_path, seeds=[0], rows=90) / "0" / "result.json"
    result = read_json(file)
    result["methods"][METHODS[0]]["bootstrap_error"] = {"accuracy": 0.03}
    write_json(file, result)
    print_results(tmp_path)
    assert "± 0.030" in capsys.readouterr().out


def test_rows_have_the_ledgers_epsilon_only_if_they_come_from_releases(tmp_path: Path) -> None:
    write_fake_run(tmp_path, seeds=[0], clients=["a", "b"], rows=90)
    assert math.isnan(summarize(load_results(tmp_path)).students[0].epsilon)
    entry = {"kind": "probabilities", "row_range": [0, 9], "mechanism": "pate", "unit": "record"}
    for client, epsilon in (("a", 1.0), ("b", 3.0)):
        cost = {"client": client, "delta": 1e-5, "epsilon_spent": epsilon}
        append_jsonl(tmp_path / "0" / "ledger.jsonl", entry | cost)
    summary = summarize(load_results(tmp_path))
    expected = {METHODS[1]: 3, "teacher/a": 1, "teachers-mean": 3, "centralized": math.inf}
    assert {name: summary.row(name).epsilon for name in expected} == expected


def test_scenario_metrics_choose_the_columns_the_primary_metric_and_add_controls(
    tmp_path, capsys
) -> None:
    write_fake_run(tmp_path, seeds=[0], rows=90)
    (tmp_path / "0" / "scenario.toml").write_text('metrics = ["semantic_distance"]')
    scores = read_json(tmp_path / "0" / "result.json")["methods"]
    distances = {name: row["semantic_distance"] for name, row in scores.items()}
    print_results(tmp_path)
    _, *lines = capsys.readouterr().out.split("\n\n")[0].splitlines()
    printed = {name: float(value) for name, value in (line.rsplit(None, 1) for line in lines)}
    assert {name: printed[name] for name in distances} == pytest.approx(distances, abs=1e-3)
    assert summarize(load_results(tmp_path)).primary_metric == "semantic_distance"


def test_ordinary_summary_is_short_and_compares_three_models_on_two_test_sets(tmp_path, capsys):
    file = write_fake_run(tmp_path, seeds=[0], clients=["a", "b"], rows=90) / "0/result.json"

    def scores(accuracy, own):
        return {"accuracy": accuracy, "clients": {"a": {"accuracy": own}}}

    baselines = {"local-only": scores(0.5, 0.6), "centralized": scores(0.9, 1.0)}
    changes = {"methods": {"knot": scores(0.7, 0.8)}, "baselines": baselines, "warnings": []}
    write_json(file, read_json(file) | changes | {"clients": {"a": {}, "b": {}}})
    print_results(tmp_path)
    verdict, _, rest = capsys.readouterr().out.partition("\n\n")
    assert re.findall(r"\d\.\d+", verdict) == ["0.700", "0.500", "0.900"]
    lines = rest.splitlines()
    cells = [float(cell) for line in lines[1:4] for cell in line.split()[-2:]]
    assert cells == [0.5, 0.6, 0.7, 0.8, 0.9, 1.0]
    assert len(lines) <= 12 and lines[-1].endswith("report.html")
    table = scores_section(summarize(load_results(tmp_path)))
    printed = {line.split("  ")[0] for line in lines[1:4]}
    assert printed <= set(re.findall(r'<tr class="\w*" data-row="(.*?)"', table))


def test_summary_ends_with_a_path_that_stands_for_this_runs_student(stored_run, monkeypatch):
    monkeypatch.chdir(stored_run.parent.parent)
    name = stored_run.parent.name
    seeds = completed_seeds(stored_run)

    def ending():
        page = write_page(stored_run, '<p class="kicker">fedkd report')
        lines = repr(RunResults(stored_run, seeds, page)).splitlines()[-4:]
        student, command, _, report = (shlex.split(line[9:]) for line in lines)
        assert Path(student[0]).resolve() == seeds[0].main_student.resolve()
        return command[2], report[0]

    record_last_run(stored_run, [0])
    assert ending() == (name, f"{name}/report.html")
    record_last_run(stored_run.with_name("later"), [0])
    assert ending() == (f"{name}/run/0/student", f"{name}/run/report.html")


def test_loss_to_training_alone_follows_the_scores(tmp_path, capsys):
    file = write_fake_run(tmp_path, seeds=[0], rows=90) / "0/result.json"
    result = read_json(file)
    result["methods"][METHODS[0]] |= {"accuracy": 0.01, "bootstrap_error": {"accuracy": 0.01}}
    write_json(file, result)
    print_results(tmp_path)
    table, fields = capsys.readouterr().out.split("\n\n")
    assert "0.010" in table and "Warning  The student is clearly worse" in fields


def test_columns_without_a_value_are_left_out(capsys):
    print_table(["", "steps", "accuracy", "ε"], [["a", "?", "0.5", "∞"], ["b", "–", "–", "∞"]])
    assert capsys.readouterr().out.split() == ["accuracy", "a", "0.5", "b", "–"]


def test_shortfall_of_one_seed_comes_first_and_once_among_many_warnings(tmp_path, capsys):
    _, seed = completed_seeds(write_fake_run(tmp_path, seeds=[0, 1], rows=90))
    for index in range(MAX_WARNINGS):
        seed.warn(Notice(f"minor-{index}", code=f"minor_{index}"))
    seed.warn(Notice("north-left", code="missing_clients"))
    print_results(tmp_path)
    output = capsys.readouterr().out
    assert "north-left" in output.splitlines()[0] and output.count("north-left") == 1
    assert "minor-0" in output


@pytest.mark.parametrize(("error", "warns"), [(0.01, True), (0.2, False)])
def test_summary_warns_of_miscalibration_beyond_chance(tmp_path, capsys, error, warns):
    file = write_fake_run(tmp_path, seeds=[0], rows=90) / "0/result.json"
    result = read_json(file)
    result["methods"][METHODS[0]] |= {"ece": 0.234, "bootstrap_error": {"ece": error}}
    write_json(file, result)
    print_results(tmp_path)
    assert ("ECE 0.234" in capsys.readouterr().out) == warns
    warnings = RunResults(tmp_path, tuple(completed_seeds(tmp_path)), Path("report.html")).warnings
    assert ("miscalibrated" in {text.code for text in warnings}) == warns


def test_wrapping_keeps_code_on_one_line_and_escapes_control_characters():
    code = "`teacher=Trees(), student=Trees()`"
    text = format_field("Warning", f"{'word ' * 10}{code}\x1b[31m")
    assert code in text and "\x1b" not in text
    assert max(map(len, text.splitlines())) <= 80

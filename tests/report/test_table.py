"""Tables in the terminal: one line a row where there is room, and never wider than it."""

from __future__ import annotations

import re
import sys
from io import StringIO
from pathlib import Path

import pytest
from rich.cells import cell_len
from rich.text import Text

from fedkd.report.summary_text import print_results
from fedkd.report.terminal.table import print_table
from tests.report.fake_run import write_fake_run

HEADER = ["", "accuracy", "Δ to cross-entropy"]
ROWS = [
    ["entropy-matched/knot/sum/size", "0.412 ± 0.031", Text("-0.104 ± 0.020", "bold green")],
    ["kd", "0.380 ± 0.120", "–"],
]


class Terminal(StringIO):
    def isatty(self) -> bool:
        return True


def printed_on_terminal(monkeypatch: pytest.MonkeyPatch, width: int, *rows: list[str]) -> list[str]:
    """Return the lines of the table, without colors, on a terminal of this width."""
    terminal = Terminal()
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setenv("COLUMNS", str(width))
    monkeypatch.setenv("TERM", "xterm")
    print_table(HEADER, rows or ROWS)
    return re.sub(r"\x1b\[[\d;]*m", "", terminal.getvalue()).splitlines()


def test_a_file_gets_one_aligned_line_a_row(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(HEADER, ROWS, title="two students")
    assert capsys.readouterr().out.splitlines() == [
        "two students",
        "                                    accuracy  Δ to cross-entropy",
        "entropy-matched/knot/sum/size  0.412 ± 0.031      -0.104 ± 0.020",
        "kd                             0.380 ± 0.120                   –",
    ]


def test_a_terminal_with_room_shows_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(printed_on_terminal(monkeypatch, 80)) == 3


def test_a_narrow_terminal_breaks_cells_where_they_may_go_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert printed_on_terminal(monkeypatch, 40) == [
        "                       accuracy     Δ to",
        "                                  cross-",
        "                                 entropy",
        "entropy-matched/knot/     0.412   -0.104",
        "sum/size                ± 0.031  ± 0.020",
        "kd                        0.380        –",
        "                        ± 0.120",
    ]


def test_names_stand_above_their_figures_where_there_is_no_room_beside(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lines = printed_on_terminal(monkeypatch, 24)
    assert lines[3:5] == ["entropy-mat…not/sum/size", "  0.412 ± 0.031   -0.104"]


@pytest.mark.parametrize(
    "name", ["x" * 300, "a-very-long-name/" * 30, "漢字" * 40, "red\x1b[31m\n" * 9]
)
@pytest.mark.parametrize("width", [30, 50, 80])
def test_long_names_are_cut_and_figures_never(
    monkeypatch: pytest.MonkeyPatch, name: str, width: int
) -> None:
    lines = printed_on_terminal(monkeypatch, width, [name, "0.412 ± 0.031", "-0.104 ± 0.020"])
    assert max(map(cell_len, lines)) <= width
    assert {"0.412", "0.031", "-0.104", "0.020"} <= set(" ".join(lines).split())
    assert len(lines) <= 7


def test_references_come_first_and_controls_follow_their_method(
    five_seeds: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    print_results(five_seeds)
    header, *lines = capsys.readouterr().out.splitlines()
    names = [line.split()[0] for line in lines]
    assert " ".join(header.split()) == "acc F1 SemD W1 NLL ECE acc gap ΔSemD to cross-entropy"
    assert names.index("teachers-mean") < names.index("cross-entropy")
    assert names[names.index("knot/sum/size") + 1] == "entropy-matched/knot/sum/size"


def test_of_many_teachers_only_the_best_is_printed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    clients = [f"client-{number}" for number in range(9)]
    methods = ("cross-entropy",)
    print_results(write_fake_run(tmp_path, seeds=[0], clients=clients, methods=methods, rows=90))
    names = [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]]
    assert sum(name.startswith("teacher/") for name in names) == 1


def test_columns_that_are_not_essential_go_before_figures_are_broken(
    monkeypatch: pytest.MonkeyPatch, five_seeds: Path
) -> None:
    terminal = Terminal()
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "xterm")
    print_results(five_seeds)
    lines = re.sub(r"\x1b\[[\d;]*m", "", terminal.getvalue()).splitlines()
    assert lines[0].split() == ["acc", "SemD", "ΔSemD", "to", "cross-"]
    (own,) = (line for line in lines if line.startswith("knot/sum/size"))
    assert own.count("±") == 3
    assert max(map(cell_len, lines)) <= 80
    assert "All measures are in the report" in terminal.getvalue()

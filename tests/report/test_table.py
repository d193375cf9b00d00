"""Tests of terminal table layout at different widths."""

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
from tests.errors import codes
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


def test_redirected_table_has_one_aligned_line_per_row(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(HEADER, ROWS, title="two students")
    assert capsys.readouterr().out.splitlines() == [
        "two students",
        "                                    accuracy  Δ to cross-entropy",
        "entropy-matched/knot/sum/size  0.412 ± 0.031      -0.104 ± 0.020",
        "kd                             0.380 ± 0.120                   –",
    ]


def test_table_is_not_wrapped_on_wide_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(printed_on_terminal(monkeypatch, 80)) == 3


def test_table_cells_wrap_at_separators_on_narrow_terminal(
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


def test_row_names_move_to_separate_line_on_very_narrow_terminal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lines = printed_on_terminal(monkeypatch, 24)
    assert lines[3:5] == ["entropy-mat…not/sum/size", "  0.412 ± 0.031   -0.104"]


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


def test_results_table_lists_baselines_first_and_entropy_matched_ones_after_their_method(
    five_seeds: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    print_results(five_seeds)
    header, *lines = capsys.readouterr().out.splitlines()
    names = [line.split()[0] for line in lines]
    assert " ".join(header.split()) == "acc F1 SemD W1 NLL ECE acc gap ΔSemD vs cross-entropy"
    assert names.index("teachers-mean") < names.index("cross-entropy")
    assert names[names.index("knot/sum/size") + 1] == "entropy-matched/knot/sum/size"


def test_results_table_shows_one_teacher_if_there_are_many(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    clients = [f"client-{index}" for index in range(9)]
    methods = ("cross-entropy",)
    print_results(write_fake_run(tmp_path, seeds=[0], clients=clients, methods=methods, rows=90))
    names = [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]]
    assert sum(name.startswith("teacher/") for name in names) == 1


def test_results_table_hides_optional_columns_before_wrapping_numbers(
    monkeypatch: pytest.MonkeyPatch, five_seeds: Path
) -> None:
    terminal = Terminal()
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "xterm")
    notes: list[str] = []
    monkeypatch.setattr("fedkd.report.summary_text.print_notes", lambda *new: notes.extend(new))
    print_results(five_seeds)
    lines = re.sub(r"\x1b\[[\d;]*m", "", terminal.getvalue()).splitlines()
    assert lines[0].split() == ["acc", "SemD", "ΔSemD", "vs", "cross-"]
    (row,) = (line for line in lines if line.startswith("knot/sum/size"))
    assert row.count("±") == 3
    assert max(map(cell_len, lines)) <= 80
    assert "columns_hidden" in codes(notes)

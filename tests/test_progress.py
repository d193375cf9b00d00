"""Progress: silent when told or quick, lines far apart, bars on terminals alone."""

from __future__ import annotations

import errno
import io

import pytest

from fedkd._utils.progress import (
    Progress,
    ProgressDisplay,
    disable_progress,
    log_stage,
    spinner,
    track,
)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


class FullDisk(io.StringIO):
    def write(self, text: str) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


def printed(label: str | None, seconds: float, stream: io.StringIO, steps: int = 60) -> str:
    """Return what is shown of work whose every step takes so many seconds."""
    clock = Clock()
    items = []
    for item in track(range(steps), label, display=ProgressDisplay(stream, clock)):
        clock.now += seconds
        items.append(item)
    assert items == list(range(steps))
    return stream.getvalue()


def test_quick_work_says_nothing():
    assert printed("Quick", 0.03, io.StringIO()) == ""
    assert printed("Quick", 0.03, Terminal()) == ""


def test_work_goes_on_where_its_log_is_full():
    assert printed("Slow", 1.0, FullDisk()) == ""
    ProgressDisplay(FullDisk()).write_persistent("a stage")


def test_work_without_a_label_says_nothing():
    assert printed(None, 1.0, io.StringIO()) == ""


def test_a_file_gets_a_line_every_ten_seconds_at_most():
    lines = printed("Slow", 1.0, io.StringIO()).splitlines()
    assert len(lines) == 6
    assert lines[0] == "Slow: 2/60, 2 s"


def test_pieces_of_work_one_after_another_share_the_ten_seconds():
    clock, stream = Clock(), io.StringIO()
    display = ProgressDisplay(stream, clock)
    for _ in range(10):
        with Progress("Part", 1, display=display) as progress:
            clock.now += 3
            progress.advance(postfix="still going")
    assert stream.getvalue().splitlines() == ["Part: 1/1, 3 s, still going"] * 3


def test_a_terminal_gets_a_bar():
    assert "Slow" in printed("Slow", 1.0, Terminal())


def test_silence_is_kept_and_ends(capsys, monkeypatch):
    monkeypatch.setattr("fedkd._utils.progress.BAR_DELAY_SECONDS", 0.0)
    monkeypatch.setattr(
        "fedkd._utils.progress.LOG_INTERVAL_SECONDS", 0.0
    )  # another test may just have written
    with disable_progress():
        list(track([1], "Slow"))
    assert capsys.readouterr().err == ""
    list(track([1], "Slow"))
    assert capsys.readouterr().err == "Slow: 1/1, 0 s\n"


def test_a_bar_ends_with_an_error():
    display = ProgressDisplay(Terminal(), clock := Clock())
    with pytest.raises(RuntimeError), Progress("Doomed", 9, display=display) as progress:
        clock.now = 5
        progress.advance()
        assert display.num_bars == 1
        raise RuntimeError
    assert display.num_bars == 0


def test_work_inside_work_has_a_bar_of_its_own():
    display = ProgressDisplay(Terminal(), clock := Clock())
    with Progress("Outer", 2, display=display) as outer:
        clock.now = 5
        outer.advance()
        with Progress("Inner", 3, display=display) as inner:
            clock.now = 10
            inner.advance()
            assert display.num_bars == 2
        assert display.num_bars == 1
    assert display.num_bars == 0


def test_one_line_stays_of_a_stage_however_short():
    stream, clock = io.StringIO(), Clock()
    display = ProgressDisplay(stream, clock)
    for name, seconds in (("clients", 0.5), ("distill knot", 90.0)):
        with Progress(name, 1, stage=True, display=display) as progress:
            clock.now += seconds
            progress.advance()
    lines = ["     0.5 s  clients", "distill knot: 1/1, 90 s", "    90.0 s  distill knot"]
    assert stream.getvalue().splitlines() == lines


def test_a_stage_that_failed_leaves_no_line():
    stream = io.StringIO()
    with (
        pytest.raises(RuntimeError),
        Progress("Doomed", stage=True, display=ProgressDisplay(stream)),
    ):
        raise RuntimeError
    assert stream.getvalue() == ""


def test_a_line_that_stays_is_written_above_the_bars_of_a_terminal():
    display = ProgressDisplay(terminal := Terminal(), clock := Clock())
    with Progress("Outer", 2, display=display) as outer:
        clock.now = 5
        outer.advance()
        log_stage("[inner]", 3.0, display=display)
        assert display.num_bars == 1
    assert "     3.0 s  [inner]\n" in terminal.getvalue()


def test_what_has_no_steps_is_told_on_a_terminal_alone_and_wiped_off(capsys, monkeypatch):
    with spinner("reading"):
        pass
    assert capsys.readouterr().err == ""
    monkeypatch.setattr("sys.stderr", terminal := Terminal())
    with spinner("reading"):
        assert terminal.getvalue() == "reading …"
    assert terminal.getvalue().endswith("\r\x1b[K")

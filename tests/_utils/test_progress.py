"""Progress reporting: bars on terminals and rate-limited lines in log files."""

import errno
import io
from queue import SimpleQueue

import pytest

from fedkd._utils.heartbeat import ACTIVITY
from fedkd._utils.progress import (
    Progress,
    ProgressDisplay,
    announce,
    disable_progress,
    label_stages,
    log_stage,
    log_status,
    report_if_slow,
    spinner,
    track,
)

PATCH = pytest.MonkeyPatch()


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


def use_display(stream: io.StringIO, clock: Clock | None = None) -> ProgressDisplay:
    """Send progress output to ``stream`` until the end of the test."""
    PATCH.setattr("sys.stderr", stream)
    PATCH.setattr("fedkd._utils.progress.monotonic", clock or Clock())
    PATCH.setattr("fedkd._utils.progress._DISPLAY", display := ProgressDisplay())
    return display


@pytest.fixture(autouse=True)
def restore_display():
    yield
    PATCH.undo()


def num_bars(display: ProgressDisplay) -> int:
    return 0 if display._bars is None else len(display._bars.tasks)


def printed(label: str | None, seconds: float, stream: io.StringIO, steps: int = 60) -> str:
    """Return the progress output of a task that takes ``seconds`` per step."""
    clock = Clock()
    use_display(stream, clock)
    items = []
    for item in track(range(steps), label):
        clock.now += seconds
        items.append(item)
    assert items == list(range(steps))
    return stream.getvalue()


def test_fast_task_prints_no_progress():
    assert printed("Quick", 0.03, io.StringIO()) == ""
    assert printed("Quick", 0.03, Terminal()) == ""


def test_progress_ignores_a_full_disk():
    assert printed("Slow", 1.0, FullDisk()) == ""
    use_display(FullDisk()).write_persistent("a stage")


def test_progress_bar_without_title_prints_nothing():
    assert printed(None, 1.0, io.StringIO()) == ""


def test_progress_is_logged_at_most_every_ten_seconds():
    lines = printed("Slow", 1.0, io.StringIO()).splitlines()
    assert len(lines) == 6
    assert lines[0] == "Slow: 2/60, 2 s"


def test_consecutive_progress_bars_share_the_log_rate_limit():
    clock, stream = Clock(), io.StringIO()
    use_display(stream, clock)
    for _ in range(10):
        with Progress("Part", 1) as progress:
            clock.now += 3
            progress.advance(postfix="still going")
    assert stream.getvalue().splitlines() == ["Part: 1/1, 3 s, still going"] * 3


def test_progress_bar_is_shown_on_a_terminal():
    assert "Slow" in printed("Slow", 1.0, Terminal())


def test_disable_progress_applies_only_inside_its_context(capsys, monkeypatch):
    monkeypatch.setattr("fedkd._utils.progress.BAR_DELAY_SECONDS", 0.0)
    # An earlier test may have triggered the rate limit.
    monkeypatch.setattr("fedkd._utils.progress.LOG_INTERVAL_SECONDS", 0.0)
    with disable_progress():
        list(track([1], "Slow"))
    assert capsys.readouterr().err == ""
    list(track([1], "Slow"))
    assert capsys.readouterr().err == "Slow: 1/1, 0 s\n"


def test_progress_bar_is_closed_on_error():
    display = use_display(Terminal(), clock := Clock())
    with pytest.raises(RuntimeError), Progress("Doomed", 9) as progress:
        clock.now = 5
        progress.advance()
        assert num_bars(display) == 1
        raise RuntimeError
    assert num_bars(display) == 0


def test_nested_tasks_have_separate_progress_bars():
    display = use_display(Terminal(), clock := Clock())
    with Progress("Outer", 2) as outer:
        clock.now = 5
        outer.advance()
        with Progress("Inner", 3) as inner:
            clock.now = 10
            inner.advance()
            assert num_bars(display) == 2
        assert num_bars(display) == 1
    assert num_bars(display) == 0


def test_completed_stage_always_logs_its_duration():
    stream, clock = io.StringIO(), Clock()
    use_display(stream, clock)
    for name, seconds in (("clients", 0.5), ("distill knot", 90.0)):
        with Progress(name, 1, stage=True) as progress:
            clock.now += seconds
            progress.advance()
    lines = ["     0.5 s  clients", "distill knot: 1/1, 90 s", "    90.0 s  distill knot"]
    assert stream.getvalue().splitlines() == lines


def test_failed_stage_logs_no_duration():
    use_display(stream := io.StringIO())
    with (
        pytest.raises(RuntimeError),
        Progress("Doomed", stage=True),
    ):
        raise RuntimeError
    assert stream.getvalue() == ""


def test_logging_a_stage_keeps_active_progress_bars():
    display = use_display(terminal := Terminal(), clock := Clock())
    with Progress("Outer", 2) as outer:
        clock.now = 5
        outer.advance()
        log_stage("[inner]", 3.0)
        assert num_bars(display) == 1
    assert "     3.0 s  [inner]\n" in terminal.getvalue()


def test_spinner_appears_only_on_a_terminal_and_is_erased(capsys, monkeypatch):
    with spinner("reading"):
        pass
    assert capsys.readouterr().err == ""
    monkeypatch.setattr("sys.stderr", terminal := Terminal())
    monkeypatch.setenv("TERM", "xterm")
    with spinner("reading"):
        announce("a line above it")
    assert "reading" in terminal.getvalue() and "a line above it\n" in terminal.getvalue()
    assert terminal.getvalue().endswith("\x1b[2K")


def test_progress_of_a_worker_names_its_site_once_and_its_round():
    use_display(stream := io.StringIO(), Clock())
    with disable_progress(), label_stages("north, round 2"):
        list(track([1], "teacher"))
    log_status("seed 0, north", ACTIVITY.progress)
    assert stream.getvalue() == "[seed 0, north] round 2, teacher: 1/1, 0 s\n"


def test_work_without_steps_is_reported_only_while_it_is_slow(monkeypatch):
    lines = SimpleQueue()
    monkeypatch.setattr("fedkd._utils.progress._DISPLAY.muted", 0)
    monkeypatch.setattr("fedkd._utils.progress._DISPLAY.write_throttled", lines.put)
    with report_if_slow("fast"):
        pass
    monkeypatch.setattr("fedkd._utils.progress.SLOW_SECONDS", 0.001)
    with report_if_slow("slow"):
        assert lines.get(timeout=30).startswith("slow")

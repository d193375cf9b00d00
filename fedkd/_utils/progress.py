"""Progress reporting: bars on a terminal, periodic log lines otherwise.

>>> with disable_progress():
...     list(track([1, 2, 3], "Counting"))
[1, 2, 3]
"""

import sys
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from threading import Event, Thread
from time import monotonic
from typing import Self

from rich.console import Console
from rich.progress import Progress as RichProgress
from rich.progress import TaskID

from fedkd._utils.heartbeat import ACTIVITY

LogFunction = Callable[[str], None]  # receives progress messages for the user

STAGE_LISTENERS: list[LogFunction] = []  # called with the label of each task that starts
BAR_DELAY_SECONDS = 2.0
MIN_UPDATE_SECONDS = 0.05  # An update makes a system call, and a small model's step is shorter.
LOG_INTERVAL_SECONDS = 10.0
SLOW_SECONDS = 5.0


class ProgressDisplay:
    """Output target shared by all progress bars and progress messages of a process."""

    def __init__(self) -> None:
        self.muted = 0
        self._last_line = float("-inf")
        self._bars: RichProgress | None = None

    def draw_bar(self, bar: TaskID | None, text: str, completed: int, total: int | None) -> TaskID:
        """Update or create a progress bar, and return its ID.

        Args:
            bar: ID of the bar to update, or None to create one.
            text: Description shown next to the bar.
            completed: Number of finished steps.
            total: Number of steps of a new bar, or None if unknown.
        """
        if self._bars is None:
            console = Console(file=sys.stderr)
            self._bars = RichProgress(console=console, transient=True, refresh_per_second=4)
            self._bars.start()
        if bar is None:
            return self._bars.add_task(text, total=total, completed=completed)
        self._bars.update(bar, completed=completed, description=text)
        return bar

    def remove_bar(self, bar: TaskID) -> None:
        """Remove a progress bar, and stop the live display if it was the last one."""
        if self._bars is not None:
            self._bars.remove_task(bar)
            if not self._bars.tasks:
                self._bars.stop()
                self._bars = None

    def write_throttled(self, text: str) -> None:
        """Write a line unless one was written in the last ``LOG_INTERVAL_SECONDS``."""
        if monotonic() - self._last_line >= LOG_INTERVAL_SECONDS:
            self.write_persistent(text)

    def write_persistent(self, text: str) -> None:
        """Write a permanent line above any progress bars."""
        self._last_line = monotonic()
        if self._bars is None:
            with suppress(OSError):  # logging to a full disk must not abort training
                print(text, file=sys.stderr, flush=True)
        else:
            self._bars.console.print(text, markup=False, highlight=False)

    def is_terminal(self) -> bool:
        """Return whether standard error is a terminal, which Rich hides while it draws bars."""
        return self._bars is not None or sys.stderr.isatty()


_DISPLAY = ProgressDisplay()
_ROUND: ContextVar[int | None] = ContextVar("round", default=None)
_STAGE_STYLE = ContextVar("stage_style", default=("", False))  # see `label_stages`


def is_interactive() -> bool:
    """Return whether progress output is enabled and goes to a terminal."""
    return sys.stderr.isatty() and not _DISPLAY.muted


def announce(text: str) -> None:
    """Announce a slow operation on standard error, unless progress output is disabled."""
    if not _DISPLAY.muted:
        print(text, file=sys.stderr, flush=True)


@contextmanager
def disable_progress() -> Iterator[None]:
    """Disable progress output in all threads inside the ``with`` block."""
    _DISPLAY.muted += 1
    try:
        yield
    finally:
        _DISPLAY.muted -= 1


def show_progress(progress: bool) -> AbstractContextManager[None]:
    """Apply a public function's argument ``progress``. True does not undo an enclosing False."""
    return nullcontext() if progress else disable_progress()


def spinner(text: str) -> AbstractContextManager[object]:
    """Show a status message on a terminal while the ``with`` block runs."""
    return Console(file=sys.stderr).status(text) if is_interactive() else nullcontext()


@contextmanager
def report_if_slow(label: str) -> Iterator[None]:
    """Print the elapsed time now and then, for work that has no steps to count.

    Nothing is printed in the first ``SLOW_SECONDS``, or while other progress lines appear.
    """
    start = monotonic()
    finished = Event()

    def report() -> None:
        while not finished.wait(SLOW_SECONDS):
            if not _DISPLAY.muted:
                _DISPLAY.write_throttled(f"{label}: {monotonic() - start:.0f} s")

    reporter = Thread(target=report, daemon=True)
    reporter.start()
    try:
        yield
    finally:
        finished.set()
        reporter.join()


@contextmanager
def label_stages(label: str, *, throttle: bool = False) -> Iterator[None]:
    """Name the run or site to which this thread's stages belong, after any enclosing label.

    With ``throttle``, a stage is only printed if no line was for ``LOG_INTERVAL_SECONDS``.
    """
    outer, is_throttled = _STAGE_STYLE.get()
    style = (", ".join(filter(None, (outer, label))), throttle or is_throttled)
    with _STAGE_STYLE.set(style):
        yield


@contextmanager
def label_round(number: int) -> Iterator[int]:
    """Name the round to which this thread's stages belong, and yield its displayed number.

    An enclosing call takes precedence. The runtime only knows a step's index in the schedule,
    whereas the algorithm knows which of its rounds that step serves.
    """
    outer = _ROUND.get()
    shown = number if outer is None else outer
    with _ROUND.set(shown):
        yield shown


def _labeled(name: str) -> str:
    """Put this thread's labels before a name, which may already have some of them."""
    label, _ = _STAGE_STYLE.get()
    if _ROUND.get() and not name.startswith("round "):
        name = f"round {_ROUND.get()}, {name}"
    return ", ".join(dict.fromkeys(f"{label}, {name}".split(", "))) if label else name


def log_stage(name: str, seconds: float) -> None:
    """Print the duration and name of a completed stage of a run."""
    label, is_throttled = _STAGE_STYLE.get()
    if is_throttled:
        log_status(label, name)
    elif not _DISPLAY.muted:
        _DISPLAY.write_persistent(f"{seconds:8.1f} s  {_labeled(name)}")


def log_status(name: str, status: str) -> None:
    """Print the progress of work in another process, unless a line was printed recently."""
    if status and not _DISPLAY.muted:
        news = (part for part in status.split(", ") if part not in name.split(", "))
        _DISPLAY.write_throttled(f"[{_labeled(name)}] {', '.join(news)}")


class Progress:
    """Context manager that counts steps and shows progress after ``BAR_DELAY_SECONDS``.

    Args:
        label: Task description. None disables the output.
        total: Total number of steps, if known.
        stage: Print a permanent line with the duration when the task succeeds.
    """

    def __init__(self, label: str | None, total: int | None = None, *, stage: bool = False) -> None:
        self._label = label
        self._stage = stage
        self._total = total
        self._start = monotonic()
        self._done = 0
        self._updated_at = float("-inf")
        self._bar: TaskID | None = None

    def __enter__(self) -> Self:
        self._start = monotonic()
        if self._label:
            for listener in STAGE_LISTENERS:
                listener(_labeled(self._label))
        return self

    def __exit__(self, exc_type: object, error: BaseException | None, traceback: object) -> None:
        if self._bar is not None:
            _DISPLAY.remove_bar(self._bar)
            self._bar = None
        if self._stage and self._label is not None and error is None:
            log_stage(self._label, monotonic() - self._start)

    def advance(self, steps: int = 1, postfix: str = "") -> None:
        """Advance the counter by ``steps`` and show ``postfix`` next to it."""
        self._done += steps
        seconds = monotonic() - self._start
        if seconds - self._updated_at < MIN_UPDATE_SECONDS and self._done != self._total:
            return
        self._updated_at = seconds
        count = str(self._done) if self._total is None else f"{self._done}/{self._total}"
        text = ", ".join(part for part in (count, f"{seconds:.0f} s", postfix) if part)
        ACTIVITY.report(f"{_labeled(self._label)}: {text}" if self._label else "")
        if self._label is None or _DISPLAY.muted or seconds < BAR_DELAY_SECONDS:
            return
        if _DISPLAY.is_terminal():
            text = f"{_labeled(self._label)} {postfix}".rstrip()
            self._bar = _DISPLAY.draw_bar(self._bar, text, self._done, self._total)
        else:
            _DISPLAY.write_throttled(f"{_labeled(self._label)}: {text}")


def track[T](items: Iterable[T], label: str | None) -> Iterator[T]:
    """Iterate over ``items`` while showing a :class:`Progress` bar."""
    total = len(items) if isinstance(items, Sized) else None
    with Progress(label, total) as progress:
        for item in items:
            yield item
            progress.advance()

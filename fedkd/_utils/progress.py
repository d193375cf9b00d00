"""Progress of long work: a bar on a terminal, a line now and then elsewhere, or nothing.

Of every stage of a run one line stays.

>>> with disable_progress():
...     list(track([1, 2, 3], "Counting"))
[1, 2, 3]
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Self, TextIO, TypeVar

if TYPE_CHECKING:
    from rich.progress import Progress as RichProgress
    from rich.progress import TaskID

T = TypeVar("T")
LogFunction = Callable[[str], None]  # takes a line that tells a user how far the work is

BAR_DELAY_SECONDS = 2.0
LOG_INTERVAL_SECONDS = 10.0


class ProgressDisplay:
    """Where all work of a process shows its progress: bars on a terminal, lines elsewhere.

    Args:
        stream: where to write; standard error when absent, never standard output.
        clock: the time in seconds.
    """

    def __init__(
        self, stream: TextIO | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.clock = clock
        self.muted = 0
        self._stream = stream
        self._last_line = float("-inf")
        self._bars: RichProgress | None = None

    @property
    def num_bars(self) -> int:
        """How many bars are on the terminal."""
        return 0 if self._bars is None else len(self._bars.tasks)

    def draw_bar(self, bar: TaskID | None, text: str, completed: int, total: int | None) -> TaskID:
        """Draw a bar and return its id.

        Args:
            bar: its id; None draws a new one.
            text: what stands beside it.
            completed: steps that are done.
            total: all steps, None where that is not known.
        """
        if self._bars is None:
            from rich.console import Console  # noqa: PLC0415  # most work ends before a bar
            from rich.progress import Progress as RichProgress  # noqa: PLC0415

            console = Console(file=self._stream or sys.stderr)
            self._bars = RichProgress(console=console, transient=True, refresh_per_second=4)
            self._bars.start()
        if bar is None:
            return self._bars.add_task(text, total=total, completed=completed)
        self._bars.update(bar, completed=completed, description=text)
        return bar

    def remove_bar(self, bar: TaskID) -> None:
        """Take a bar away; the last one gives the terminal back."""
        if self._bars is not None:
            self._bars.remove_task(bar)
            if not self._bars.tasks:
                self._bars.stop()
                self._bars = None

    def write_throttled(self, text: str) -> None:
        """Write a line, unless there was one in the last ten seconds."""
        if self.clock() - self._last_line >= LOG_INTERVAL_SECONDS:
            self._last_line = self.clock()
            self._print(text)

    def write_persistent(self, text: str) -> None:
        """Write a line that stays, above the bars of a terminal."""
        self._last_line = self.clock()
        if self._bars is None:
            self._print(text)
        else:
            self._bars.console.print(text, markup=False, highlight=False)

    def _print(self, text: str) -> None:
        with suppress(OSError):  # a log on a full disk ends no training
            print(text, file=self._stream or sys.stderr, flush=True)

    def is_terminal(self) -> bool:
        """Return whether bars can be drawn."""
        return (self._stream or sys.stderr).isatty()


_DISPLAY = ProgressDisplay()


def announce(text: str) -> None:
    """Write a line on standard error about work that will take long, unless all is silent."""
    if not _DISPLAY.muted:
        print(text, file=sys.stderr, flush=True)


@contextmanager
def disable_progress() -> Iterator[None]:
    """Show no progress inside the ``with`` block, in this thread or any other."""
    _DISPLAY.muted += 1
    try:
        yield
    finally:
        _DISPLAY.muted -= 1


@contextmanager
def spinner(text: str) -> Iterator[None]:
    """Show a text on a terminal until the block, which has no steps to count, is done."""
    shown = sys.stderr.isatty() and not _DISPLAY.muted
    if shown:
        print(f"{text} …", end="", file=sys.stderr, flush=True)
    try:
        yield
    finally:
        if shown:
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)


def log_stage(name: str, seconds: float, *, display: ProgressDisplay = _DISPLAY) -> None:
    """Write the line that stays of a stage of a run: how long it took, and its name."""
    if not display.muted:
        display.write_persistent(f"{seconds:8.1f} s  {name}")


class Progress:
    """Counts the steps of some work, and shows them once it takes over two seconds.

    It is a context manager; on a terminal its bar vanishes at the end, and a stage leaves a line.

    Args:
        label: what the work is called; None shows nothing.
        total: number of steps, None where it is not known.
        stage: whether the work is a stage, of which a line stays.
        display: where to show them.
    """

    def __init__(
        self,
        label: str | None,
        total: int | None = None,
        *,
        stage: bool = False,
        display: ProgressDisplay = _DISPLAY,
    ) -> None:
        self._label = label
        self._stage = stage
        self._total = total
        self._display = display
        self._start = display.clock()
        self._done = 0
        self._bar: TaskID | None = None

    def __enter__(self) -> Self:
        self._start = self._display.clock()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._bar is not None:
            self._display.remove_bar(self._bar)
            self._bar = None
        if self._stage and self._label is not None and error is None:
            seconds = self._display.clock() - self._start
            log_stage(self._label, seconds, display=self._display)

    def advance(self, steps: int = 1, postfix: str = "") -> None:
        """Count ``steps`` more; ``postfix`` is shown beside the count."""
        self._done += steps
        seconds = self._display.clock() - self._start
        if self._label is None or self._display.muted or seconds < BAR_DELAY_SECONDS:
            return
        if self._display.is_terminal():
            text = f"{self._label} {postfix}".rstrip()
            self._bar = self._display.draw_bar(self._bar, text, self._done, self._total)
        else:
            count = str(self._done) if self._total is None else f"{self._done}/{self._total}"
            text = ", ".join(part for part in (count, f"{seconds:.0f} s", postfix) if part)
            self._display.write_throttled(f"{self._label}: {text}")


def track(
    items: Iterable[T], label: str | None, *, display: ProgressDisplay = _DISPLAY
) -> Iterator[T]:
    """Yield ``items`` in order and show how many are done, as :class:`Progress` does."""
    total = len(items) if isinstance(items, Sized) else None
    with Progress(label, total, display=display) as progress:
        for item in items:
            yield item
            progress.advance()

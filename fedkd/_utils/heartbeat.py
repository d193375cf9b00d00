"""Liveness and progress of the running task, which tell slow work from stalled work."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

INTERVAL_SECONDS = 1.0


class Activity:
    """Measure how long a task neither trains, computes nor reports progress.

    Attributes:
        progress: The latest progress message. It can reveal dataset sizes, so it must never be
            sent by a deployed client.
        ran_out_of_memory: Whether a model has failed to allocate memory. A client turns that error
            into a reply, so its worker could not tell otherwise.
        devices: The devices on which models have computed since a worker last cleared this.
    """

    def __init__(self) -> None:
        self.ran_out_of_memory = False
        self.devices: set[str] = set()
        self.reset()

    def reset(self) -> None:
        """Start measuring a new task."""
        self.progress = ""
        self._busy = False
        self._last = _idle_clock()
        self._longest = 0.0

    @property
    def max_idle(self) -> float:
        """The longest idle period of the task so far, in seconds."""
        return self._max_idle_at(_idle_clock())

    def _max_idle_at(self, now: float) -> float:
        return max(self._longest, 0.0 if self._busy else now - self._last)

    def report(self, progress: str = "") -> None:
        """Record that the task has advanced."""
        now = _idle_clock()
        self._longest = self._max_idle_at(now)
        self._last = now
        self.progress = progress or self.progress

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Count the whole block as active, however long it waits for a device, lock or download."""
        self.report()
        was_busy = self._busy
        self._busy = True
        try:
            yield
        finally:
            self.report()
            self._busy = was_busy


def _idle_clock() -> float:
    return time.monotonic() - time.process_time()


ACTIVITY = Activity()  # A process executes one task at a time.


@contextmanager
def heartbeats(send: Callable[[str, float], object]) -> Iterator[None]:
    """Call ``send`` with the task's progress and idle time once per second, from a thread."""
    done = threading.Event()

    def loop() -> None:
        while not done.wait(INTERVAL_SECONDS):
            send(ACTIVITY.progress, ACTIVITY.max_idle)

    thread = threading.Thread(target=loop, daemon=True)
    ACTIVITY.reset()
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()

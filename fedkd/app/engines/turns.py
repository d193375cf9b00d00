"""Threads of the driver that take turns, so that trials, seeds, rows and folds overlap.

These only coordinate. One of them runs at a time, and gives up its *turn* whenever it waits for a
worker or for a file lock. Random generators and thread limits are process-wide, so each thread gets
its own back with its turn.

A thread must never block on anything that another one can hold between its turns.
"""

import secrets
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor, wait
from contextlib import contextmanager, nullcontext
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from typing import Any

from fedkd._utils.locks import PAUSE
from fedkd._utils.random_state import own_random_state
from fedkd.federation.tasks import ENGINE, Engine, use_engine
from fedkd.models.determinism import save_thread_limits

MAX_CONCURRENT_RUNS = 16  # trials of a sweep, seeds of a trial, or rows of a seed
MAX_TOTAL_RUNS = 256  # Their product is limited too, since each run holds its data in memory.
# A signal that arrives just before a wait begins is handled only at its end.
_WAIT_SECONDS = 0.25


@dataclass(frozen=True, kw_only=True)
class TurnTakingEngine(Engine):
    """The part that the local engine and Ray's share.

    Attributes:
        turn: Held by the thread that may run. The thread that opens the engine starts with it.
        stopped: Set when the user interrupts, after which each thread ends at its next wait.
        max_runs: The number of calls that this thread and its descendants may overlap.
        has_siblings: Whether other threads may want the turn.
    """

    turn: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))
    stopped: threading.Event = field(default_factory=threading.Event)
    max_runs: int = MAX_TOTAL_RUNS
    has_siblings: bool = False

    @abstractmethod
    def pause(self) -> None:
        """Let the other threads run for a moment."""

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Run the tasks of a block on this engine, and pause while waiting for a file lock."""
        try:
            with use_engine(self), PAUSE.set(_pause):
                yield
        finally:
            self.stopped.set()

    def coordinate[Result](
        self, function: Callable[..., Result], calls: Iterable[tuple[Any, ...]]
    ) -> Iterator[Result]:
        """Run functions that submit tasks in cooperative threads; yield the results in order.

        If one fails, those that have started still finish, so that their work is not lost.
        """
        calls = list(calls)
        width = min(len(calls) or 1, MAX_CONCURRENT_RUNS, self.max_runs)
        engine = replace(
            self, max_runs=self.max_runs // width, has_siblings=self.has_siblings or width > 1
        )
        inherit_thread_limits = save_thread_limits()

        def call(*arguments: Any) -> Result:
            # The new thread must not continue the random numbers of whichever one has just paused.
            with self.turn, use_engine(engine), own_random_state(secrets.randbits(63)):
                self.raise_if_stopped()  # Ctrl-C may have come while this thread was starting.
                inherit_thread_limits()
                return function(*arguments)

        threads = ThreadPoolExecutor(width)
        try:
            for future in [threads.submit(copy_context().run, call, *args) for args in calls]:
                with self._yield_turn():
                    while not future.done():
                        wait([future], _WAIT_SECONDS)
                yield future.result()
        except KeyboardInterrupt, SystemExit:
            self.stopped.set()
            raise
        finally:
            with self._yield_turn():
                threads.shutdown(cancel_futures=True)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Let other threads run during a block that only waits. End the thread after Ctrl-C."""
        try:
            with self._yield_turn() if self.has_siblings else nullcontext():
                yield
        except KeyboardInterrupt:
            self.stopped.set()
            raise
        self.raise_if_stopped()

    def raise_if_stopped(self) -> None:
        """End this thread if the user has interrupted another one."""
        if self.stopped.is_set():
            raise CancelledError

    @contextmanager
    def _yield_turn(self) -> Iterator[None]:
        """Let other threads run during a block that only waits."""
        restore_thread_limits = save_thread_limits()
        # This covers CUDA if a model uses it, since `detect_resources` has then started it.
        with own_random_state():
            self.turn.release()
            try:
                yield
            except KeyboardInterrupt:
                self.stopped.set()  # now, since the thread that has the turn may never wait
                raise
            finally:
                self.turn.acquire()
                restore_thread_limits()


def _pause() -> bool:
    engine = ENGINE.get()  # This thread's copy knows whether it has siblings.
    assert isinstance(engine, TurnTakingEngine)
    engine.pause()
    return False  # Keep waiting for the lock.

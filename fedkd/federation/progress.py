"""The record of a run's rounds, which feeds the terminal, the status commands and callbacks."""

import time
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import asdict, replace
from pathlib import Path

from fedkd._utils.arrays import FloatArray
from fedkd._utils.progress import log_stage
from fedkd.callbacks import Callback, RoundMetrics
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.step import Step


class RoundObserver:
    """Receives a run's events, without returning anything to the server or the algorithm.

    This base class prints each round that the algorithm reports, and passes it to a callback. In a
    simulation, :mod:`fedkd.app.run.round_scorer` also handles the other events, to score the models
    after each round.
    """

    def __init__(self, callback: Callback) -> None:
        self.callback = callback

    def on_schedule(self, steps: Collection[Step]) -> None:
        """Handle the algorithm's steps, before it takes any."""

    def on_step_begin(self, step: Step, clients: Collection[str]) -> None:
        """Handle a step before these clients are asked, or before a resumed run replays it."""

    def on_student(self, name: str, test_probs: FloatArray, index: int | None = None) -> None:
        """Handle a new student.

        Args:
            name: The key of its method.
            test_probs: Its predictions for the test set, shape (num_samples, num_classes).
            index: Its round, or None for the current one.
        """

    def on_round_end(self, metrics: RoundMetrics, seconds: float) -> None:
        """Handle a round that the algorithm has reported."""
        log_stage(str(metrics), seconds)
        self.callback.on_round_end(metrics)

    def on_run_end(self) -> None:
        """Handle the end of the algorithm, before its result is written."""


# The observer reaches the server through a context variable, because a ServerApp's only argument
# for settings, Flower's run config, cannot hold objects.
_OBSERVER: ContextVar[tuple[Path, RoundObserver] | None] = ContextVar("observer", default=None)


def read_rounds(folder: RunDirectory) -> list[RoundMetrics]:
    """Return the rounds that a seed has ended so far, in order, up to any damage in its log."""
    rounds = {}  # by number, since a resumed run repeats them
    with suppress(OSError, KeyError, TypeError):  # Watching must not stop a server's job queue.
        for event in folder.records("events"):
            if event["event"] == "round":
                metrics = RoundMetrics(**event["metrics"])
                rounds[metrics.round] = metrics
    return list(rounds.values())


@contextmanager
def observe(folder: RunDirectory, observer: RoundObserver) -> Iterator[None]:
    """Let an observer follow this directory's run, but not any run that is nested in it."""
    with _OBSERVER.set((folder.root.resolve(), observer)):
        yield


def watch_rounds(folder: RunDirectory, callback: Callback) -> AbstractContextManager[None]:
    """Pass the reported rounds of this directory's run to a callback."""
    return observe(folder, RoundObserver(callback))


def observer_of(folder: RunDirectory) -> RoundObserver:
    """Return the observer of a run. By default, it only prints the rounds."""
    current = _OBSERVER.get()
    if current is not None and current[0] == folder.root.resolve():
        return current[1]
    return RoundObserver(Callback())


class RoundReporter:
    """Reports the rounds of one seed on the server."""

    def __init__(self, folder: RunDirectory, seed: int) -> None:
        self._folder = folder
        self._seed = seed
        self.start()

    def start(self) -> None:
        """Start timing a round."""
        self._started = time.perf_counter()

    def end_round(self, metrics: RoundMetrics) -> None:
        """Write a round to the event log, pass it to the observer, and time the next round."""
        metrics = replace(metrics, seed=self._seed)
        self._folder.log("events", {"event": "round", "metrics": asdict(metrics)})
        observer_of(self._folder).on_round_end(metrics, time.perf_counter() - self._started)
        self._started = time.perf_counter()

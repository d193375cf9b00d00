"""The record of a run's rounds, which feeds the terminal, the status commands and callbacks."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import asdict, replace
from pathlib import Path

from fedkd._utils.progress import log_stage
from fedkd.callbacks import Callback, RoundMetrics
from fedkd.federation.run_directory import RunDirectory

# Flower's run config, the only way into a ServerApp, cannot hold objects.
_WATCHER: ContextVar[tuple[Path, Callback] | None] = ContextVar("watcher", default=None)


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
def watch_rounds(folder: RunDirectory, callback: Callback) -> Iterator[None]:
    """Pass the rounds of this directory's run, but not of any run nested in it, to a callback."""
    token = _WATCHER.set((folder.root.resolve(), callback))
    try:
        yield
    finally:
        _WATCHER.reset(token)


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
        """Write a round to the event log, print it, call any callback, and time the next round."""
        metrics = replace(metrics, seed=self._seed)
        self._folder.log("events", {"event": "round", "metrics": asdict(metrics)})
        log_stage(str(metrics), time.perf_counter() - self._started)
        watched, callback = _WATCHER.get() or (None, Callback())
        if watched == self._folder.root.resolve():
            callback.on_round_end(metrics)
        self._started = time.perf_counter()

"""Ends processes of other programs, with all that they have started."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import suppress

import psutil

STOP_TIMEOUT = 15.0
_POLL = 0.02


def terminate_tree(process: psutil.Process) -> None:
    """End a process, then what it has started and left; children in sessions of their own too."""
    family = {process, *_offspring(process)}
    _quietly(process.terminate)
    wait_for_exit([process])
    # What was left may have started something since.
    family |= {child for member in family for child in _offspring(member)}
    for member in family - {process}:
        _quietly(member.terminate)
    stubborn = wait_for_exit(family)
    for member in stubborn:
        _quietly(member.kill)
    wait_for_exit(stubborn)


def wait_for_exit(
    processes: Collection[psutil.Process], timeout: float = STOP_TIMEOUT
) -> list[psutil.Process]:
    """Wait until processes have ended, for so many seconds at most; return those that have not."""
    end = time.monotonic() + timeout
    while (alive := list(filter(is_alive, processes))) and time.monotonic() < end:
        time.sleep(_POLL)
    for process in set(processes).difference(alive):
        with suppress(psutil.Error):
            process.wait(0)  # takes note of children of our own
    return alive


def is_alive(process: psutil.Process) -> bool:
    """Whether a process has not ended.

    One that only waits for its parent to take note has: in a container the parent may never.
    """
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _offspring(process: psutil.Process) -> list[psutil.Process]:
    with suppress(psutil.NoSuchProcess):
        return process.children(recursive=True)
    return []


def _quietly(action: Callable[[], None]) -> None:
    with suppress(psutil.NoSuchProcess):
        action()

"""Termination of external processes and their descendants."""

import time
from collections.abc import Collection
from contextlib import suppress

import psutil

STOP_TIMEOUT = 15.0
_POLL_INTERVAL = 0.02


def terminate_tree(process: psutil.Process) -> None:
    """Terminate a process and then its descendants, including those in other sessions."""
    tree = {process, *_descendants(process)}
    with suppress(psutil.NoSuchProcess):
        process.terminate()
    wait_for_exit([process])
    # Surviving descendants may have spawned new processes in the meantime.
    tree |= {child for member in tree for child in _descendants(member)}
    for member in tree - {process}:
        with suppress(psutil.NoSuchProcess):
            member.terminate()
    wait_or_kill(tree)


def wait_or_kill(processes: Collection[psutil.Process], timeout: float = STOP_TIMEOUT) -> None:
    """Wait up to ``timeout`` seconds for processes to exit, then kill those still running."""
    survivors = wait_for_exit(processes, timeout)
    for member in survivors:
        with suppress(psutil.NoSuchProcess):
            member.kill()
    wait_for_exit(survivors, timeout)


def wait_for_exit(
    processes: Collection[psutil.Process], timeout: float = STOP_TIMEOUT
) -> list[psutil.Process]:
    """Wait up to ``timeout`` seconds for processes to exit, and return those still running."""
    deadline = time.monotonic() + timeout
    while (alive := list(filter(is_alive, processes))) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL)
    for process in set(processes).difference(alive):
        with suppress(psutil.Error):
            process.wait(0)  # reaps the process if it is our child
    return alive


def is_alive(process: psutil.Process) -> bool:
    """Return whether a process is running and not a zombie, which a container may never reap."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def _descendants(process: psutil.Process) -> list[psutil.Process]:
    with suppress(psutil.NoSuchProcess):
        return process.children(recursive=True)
    return []

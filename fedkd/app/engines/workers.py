"""Worker processes, which start in milliseconds from a fork server that has imported PyTorch.

A ``ThreadPoolExecutor`` queues the requests, and each of its threads talks to one worker through
pipes of its own. Only that worker can write replies, so the thread sees its death at any moment.

The libraries' process pools do not fit. They keep the writing end of the replies' pipe open, and so
wait forever if a worker dies in the middle of one. The workers of ``multiprocessing`` also run the
user's script again, and each of loky's imports PyTorch by itself.
"""

import atexit
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Collection, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection, Pipe, wait

import psutil

from fedkd._utils.processes import wait_or_kill

NUM_ATTEMPTS = 2
# A worker gets this long to close the user's files, and is then killed. A busy one may be stuck in
# native code, and must not hold up a Ctrl-C.
IDLE_EXIT_SECONDS = 30.0
BUSY_EXIT_SECONDS = 5.0
_POLL_SECONDS = 0.05
_PROGRAM = "fedkd.app.engines.worker_main"
# These libraries would start threads in the fork server as they load.
_NO_THREADS = {
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
}


class WorkerDiedError(Exception):
    """Every worker that was given a request has died."""


@dataclass(frozen=True)
class LocalWorker:
    """A worker process, and the driver's ends of its pipes."""

    process: psutil.Process
    requests: Connection
    replies: Connection


class ForkServer:
    """The process that runs :mod:`.worker_main`. Get the shared one from :func:`fork_server`.

    Args:
        preload: Further modules to import, if they are installed.

    Raises:
        OSError: If it cannot be started.
    """

    def __init__(self, preload: Collection[str] = ()) -> None:
        if getattr(sys, "frozen", False):  # Its executable would run the application again.
            raise OSError("a frozen application has no Python to start")
        self._is_ready = False
        self._lock = threading.Lock()
        self._socket, theirs = socket.socketpair()
        path = os.pathsep.join(map(os.path.abspath, sys.path))
        with theirs, ExitStack() as undo:
            undo.enter_context(self._socket)
            for end in (self._socket, theirs):
                end.settimeout(None)  # The user may have set a default.
            # -P: The working directory may have a file that is named like a library.
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-u", "-m", _PROGRAM, str(theirs.fileno()), *preload],
                stdin=subprocess.DEVNULL,
                env=os.environ | _NO_THREADS | {"PYTHONPATH": path},
                pass_fds=[theirs.fileno()],
            )
            undo.pop_all()

    def is_ready(self, timeout: float | None = 0) -> bool:
        """Return whether its imports are done, after waiting up to ``timeout`` seconds for that.

        Raises:
            OSError: If it has ended before that.
        """
        if not self._is_ready and wait([self._socket], timeout):
            if not self._socket.recv(1, socket.MSG_PEEK):
                raise OSError("their fork server has ended")
            self._is_ready = True
        return self._is_ready

    def fork(self, environment: Mapping[str, str], niceness: int) -> LocalWorker:
        """Start a worker with these environment variables, and this much less priority.

        Raises:
            OSError: If that fails.
        """
        their_requests, requests = Pipe(duplex=False)
        replies, their_replies = Pipe(duplex=False)
        with their_requests, their_replies, self._lock:
            self._socket.recv(1)
            socket.send_fds(self._socket, [b"!"], [their_requests.fileno(), their_replies.fileno()])
            wait([self._socket])  # macOS can lose a descriptor that is closed before it arrives.
        try:
            requests.send((environment, sys.path, niceness))
            return LocalWorker(psutil.Process(replies.recv()), requests, replies)
        except (EOFError, psutil.Error) as error:
            raise OSError("a new worker has ended at once") from error

    def stop(self) -> None:
        """End the server, even in the middle of its imports."""
        self.process.kill()
        self.process.wait()
        self._socket.close()


_servers: list[ForkServer] = []  # at most one


def fork_server(preload: Collection[str] = ()) -> ForkServer:
    """Return this process's fork server, which stays for later runs.

    The caller owns the process, or no thread can yet, because PyTorch has not been imported.
    A server that has died is replaced. So is the parent's in a forked process, to which it looks
    dead. Only a new server imports the modules in ``preload``.
    """
    if not _servers or _servers[0].process.poll() is not None:
        stop_fork_server()
        _servers.append(ForkServer(preload))
    return _servers[0]


@atexit.register
def stop_fork_server() -> None:
    """End the fork server if there is one, and free its memory."""
    while _servers:
        _servers.pop().stop()


@dataclass(frozen=True)
class WorkerCall:
    """A request that a pool has accepted.

    Attributes:
        reply: The worker's answer. It fails with :class:`WorkerDiedError`, or with ``OSError`` if
            no worker starts.
        is_abandoned: Set this to end the worker if it is busy with the request.
    """

    reply: Future[bytes]
    is_abandoned: threading.Event


class WorkerPool:
    """Up to ``size`` workers, which start when they are needed and take requests in order.

    Args:
        server: Starts the workers.
        size: Their maximum number.
        niceness: How much less priority they have than the driver.
        variables: Environment variables that replace the driver's.
    """

    def __init__(
        self, server: ForkServer, size: int, niceness: int, variables: Mapping[str, str]
    ) -> None:
        self._server = server
        self._settings = ({**os.environ, **variables}, niceness)
        self._threads = ThreadPoolExecutor(size, "fedkd-worker")
        self._workers: dict[int, LocalWorker] = {}  # by the ID of the thread that talks to each
        self._is_closed = False

    def submit(self, request: bytes) -> WorkerCall:
        """Queue a request. If its worker dies, a new one gets it."""
        is_abandoned = threading.Event()
        return WorkerCall(self._threads.submit(self._call, request, is_abandoned), is_abandoned)

    def _call(self, request: bytes, is_abandoned: threading.Event) -> bytes:
        thread = threading.get_ident()
        failure: Exception = WorkerDiedError()
        for _ in range(NUM_ATTEMPTS):
            # A worker that has died while idle must not count against this request.
            if thread in self._workers and self._workers[thread].replies.poll():
                _stop([self._workers.pop(thread)])
            try:
                if thread not in self._workers:
                    self._workers[thread] = self._server.fork(*self._settings)
            except OSError as error:
                failure = error
                continue
            with suppress(EOFError, OSError):
                return self._exchange(self._workers[thread], request, is_abandoned)
            failure = WorkerDiedError()
            _stop([self._workers.pop(thread)])
        raise failure

    def _exchange(
        self, worker: LocalWorker, request: bytes, is_abandoned: threading.Event
    ) -> bytes:
        worker.requests.send_bytes(request)
        while not worker.replies.poll(_POLL_SECONDS):
            if self._is_closed or is_abandoned.is_set():
                _stop([self._workers.pop(threading.get_ident())])
                raise CancelledError
        return worker.replies.recv_bytes()

    @staticmethod
    def close_all(pools: Collection[WorkerPool]) -> None:
        """End the workers of all pools at once. They write atomically, so a run can resume."""
        for pool in pools:
            pool._is_closed = True
            pool._threads.shutdown(wait=False, cancel_futures=True)
        for pool in pools:
            pool._threads.shutdown()
        _stop([worker for pool in pools for worker in pool._workers.values()], IDLE_EXIT_SECONDS)


def _stop(workers: Collection[LocalWorker], timeout: float = BUSY_EXIT_SECONDS) -> None:
    for worker in workers:
        with suppress(psutil.NoSuchProcess):
            worker.process.terminate()
    wait_or_kill([worker.process for worker in workers], timeout)
    for worker in workers:
        worker.requests.close()
        worker.replies.close()

"""Execute tasks in a worker of the local engine, and bring their warnings and logs back."""

import gc
import logging
import os
import pickle
import queue
import secrets
import signal
import sys
import threading
import traceback
import warnings
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from logging.handlers import QueueHandler
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NoReturn

from fedkd._utils.compute_settings import NUM_WORKERS
from fedkd._utils.disk import raise_if_disk_full
from fedkd._utils.gpus import is_gpu_occupied, release_gpu
from fedkd._utils.heartbeat import ACTIVITY
from fedkd._utils.logs import collect_warnings, warn_all
from fedkd._utils.plugins import load_plugins, plugin_hash
from fedkd._utils.progress import disable_progress
from fedkd._utils.random_state import own_random_state
from fedkd._utils.session import open_session
from fedkd._utils.user_code import register, serialize
from fedkd.app.engines.own_modules import NeedsDriver, OwnModules, load_by_value
from fedkd.errors import FedkdError, StructuredError
from fedkd.models.hardware import note_out_of_memory

_SHOWN_WARNINGS: dict[Any, Any] = {}  # lets the user's filters show a warning once per place


@dataclass(frozen=True)
class WorkerRequest:
    """A task, and what a worker must know to run it as the driver would.

    Attributes:
        payload: The pickled task, after the functions that the driver has registered.
        plugins: The plugin files to import first, with their hashes in the driver.
        own_modules: The user's modules, which come by value. Empty if no code of theirs runs.
        working_dir: The driver's working directory.
        log_level: The least level of fedkd's log records that the driver shows.
        num_workers: The number of workers that share the machine's cores.
        has_gpu: Whether this worker computes on a GPU.
    """

    payload: bytes
    plugins: Mapping[str, str | None]
    own_modules: OwnModules
    working_dir: Path
    log_level: int
    num_workers: int
    has_gpu: bool


@dataclass
class Report:
    """What a task has produced in a worker.

    Attributes:
        result: Its return value.
        error: The exception that it raised instead.
        obstacle: Why the worker could not run it, so that the driver must.
        lacked_memory: Whether it may go better with fewer workers on the GPU.
        notices: fedkd's warnings.
        warnings: The text, category, file and line of other warnings.
        records: Log records.
    """

    result: Any = None
    error: BaseException | None = None
    obstacle: str | None = None
    lacked_memory: bool = False
    notices: list[str] = field(default_factory=list)
    warnings: list[tuple[str, type[Warning], str, int]] = field(default_factory=list)
    records: list[logging.LogRecord] = field(default_factory=list)

    def deliver(self) -> Any:
        """Log and warn as the task would have in this process, and return or raise its outcome."""
        for record in self.records:
            logger = logging.getLogger(record.name)
            if logger.isEnabledFor(record.levelno):
                logger.handle(record)
        for text, category, file, line in self.warnings:
            # Filters name a module, which a file's path only approximates.
            module = file.removesuffix(".py").rpartition("site-packages/")[2].replace("/", ".")
            warnings.warn_explicit(text, category, file, line, module, _SHOWN_WARNINGS)
        warn_all(self.notices)
        if self.error is not None:
            raise self.error
        return self.result


class _Terminated(BaseException):
    """Unwinds a worker that has run the user's code, so that Python closes their files."""


def serve(requests: Connection, replies: Connection) -> None:
    """Answer the driver's requests in a newly forked worker, until one of the two is ended."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    # The driver only notices this worker's death if none of its children has the pipes.
    for pipe in (requests, replies):
        os.set_inheritable(pipe.fileno(), False)  # positional only
        os.register_at_fork(after_in_child=pipe.close)
    messages: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def listen() -> None:
        with suppress(EOFError, OSError):
            while True:
                messages.put(requests.recv_bytes())
        os._exit(1)  # The driver has died, perhaps in the middle of a long task.

    threading.Thread(target=listen, daemon=True).start()
    environment, sys.path[:], niceness = pickle.loads(messages.get())
    os.environ.clear()
    os.environ.update(environment, FEDKD_N_JOBS="1")  # A task that calls fedkd has only its core.
    os.nice(niceness)
    with suppress(_Terminated, ConnectionError):
        replies.send(os.getpid())
        is_healthy = True
        while is_healthy:  # Otherwise, a new worker takes the next task.
            reply = _answer(pickle.loads(messages.get()))
            is_healthy = release_gpu()
            replies.send_bytes(reply)
            del reply  # It may be as large as a model.
    gc.unfreeze()  # The preloaded objects may refer to the user's by now.


def _terminate(*_: object) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise _Terminated


def _answer(request: WorkerRequest) -> bytes:
    """Return the pickled :class:`Report` of a request."""
    if request.plugins or request.own_modules:
        signal.signal(signal.SIGTERM, _terminate)
    try:
        return serialize(_execute(request))
    except NeedsDriver as obstacle:
        return serialize(Report(obstacle=str(obstacle)))
    except Exception as error:  # Pickling a user's object can raise anything.
        return serialize(Report(obstacle=f"it cannot be copied ({error})"))


def _execute(request: WorkerRequest) -> Report:
    os.chdir(request.working_dir)
    report = Report()
    records: queue.SimpleQueue[logging.LogRecord] = queue.SimpleQueue()
    logging.root.handlers = [QueueHandler(records)]
    logging.getLogger("fedkd").setLevel(request.log_level)
    for file in load_plugins(request.plugins):
        if plugin_hash(file) != request.plugins[file]:
            raise NeedsDriver(f"the plugin {file} has been edited since Python imported it")
    if request.has_gpu and is_gpu_occupied():  # This starts CUDA, so that a task's seed reaches it.
        return Report(lacked_memory=True)
    ACTIVITY.ran_out_of_memory = False
    with disable_progress(), open_session() as session, NUM_WORKERS.set(request.num_workers):
        functions, task = load_by_value(request.payload, request.own_modules)
        for name, function in functions.items():
            register(function, name)
        session.classes.update(task.classes)
        # As in a new process, a task without a seed must not repeat another one's numbers.
        with (
            own_random_state(secrets.randbits(63)),
            collect_warnings(report.notices),
            warnings.catch_warnings(record=True) as caught,
        ):
            warnings.simplefilter("default")
            try:
                report.result = task.run()
            except (Exception, KeyboardInterrupt, SystemExit) as error:
                note_out_of_memory(error)
                report.error = _to_portable(error)
    report.lacked_memory = request.has_gpu and ACTIVITY.ran_out_of_memory
    report.warnings = [(str(w.message), w.category, w.filename, w.lineno) for w in caught]
    report.records = [records.get() for _ in range(records.qsize())]
    return report


def _to_portable(error: BaseException) -> BaseException:
    """Return an exception that survives pickling, which drops its cause and its traceback."""
    if isinstance(error, FedkdError):
        try:
            raise_if_disk_full(error)
        except OSError as cause:
            return cause
    trace = "".join(traceback.format_exception(error))
    try:
        error = pickle.loads(serialize(error))
    except Exception:
        error = RuntimeError(f"{type(error).__name__}: {error}")
    if not isinstance(error, StructuredError):
        error.add_note(f"In a worker process:\n{trace}")
    return error

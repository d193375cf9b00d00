"""Execute a task in a worker of the local engine, and bring its warnings and logs back."""

import logging
import multiprocessing
import os
import pickle
import queue
import secrets
import threading
import traceback
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from logging.handlers import QueueHandler
from pathlib import Path
from typing import Any

from fedkd._utils.disk import raise_if_disk_full
from fedkd._utils.logs import collect_warnings, warn_all
from fedkd._utils.plugins import load_plugins
from fedkd._utils.progress import disable_progress
from fedkd._utils.random_state import own_random_state
from fedkd._utils.session import open_session
from fedkd._utils.user_code import serialize
from fedkd.errors import FedkdError, StructuredError

_SHOWN_WARNINGS: dict[Any, Any] = {}  # lets the user's filters show a warning once per place


@dataclass
class Report:
    """What a task has produced in a worker.

    Attributes:
        result: Its return value.
        error: The exception that it raised instead.
        is_unreadable: Whether it could not be unpickled, so that the driver must run it.
        notices: fedkd's warnings.
        warnings: The text, category, file and line of other warnings.
        records: Log records.
    """

    result: Any = None
    error: BaseException | None = None
    is_unreadable: bool = False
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


def start_worker(environment: Mapping[str, str], niceness: int) -> None:
    """Take over the driver's environment variables, and end this process when the driver's does."""
    os.environ.clear()
    os.environ.update(environment)
    os.nice(niceness)

    def exit_with_driver() -> None:
        driver = multiprocessing.parent_process()
        assert driver is not None
        driver.join()
        os._exit(1)

    threading.Thread(target=exit_with_driver, daemon=True).start()


def execute(payload: bytes, plugins: Sequence[str], working_dir: Path, log_level: int) -> bytes:
    """Run a pickled task, and return its pickled :class:`Report`.

    Args:
        payload: The task, after the functions that the driver has registered.
        plugins: Plugin files to import first.
        working_dir: The driver's working directory.
        log_level: The least level of fedkd's log records that the driver shows.
    """
    os.chdir(working_dir)
    report = Report()
    records: queue.SimpleQueue[logging.LogRecord] = queue.SimpleQueue()
    logging.root.handlers = [QueueHandler(records)]
    logging.getLogger("fedkd").setLevel(log_level)
    with disable_progress(), open_session() as session:
        try:
            load_plugins(plugins)
            _, task = pickle.loads(payload)
        except Exception:  # such as a class of a module that only the driver can import
            return serialize(Report(is_unreadable=True))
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
            except Exception as error:
                report.error = _to_portable(error)
    report.warnings = [(str(w.message), w.category, w.filename, w.lineno) for w in caught]
    report.records = [records.get() for _ in range(records.qsize())]
    return serialize(report)


def _to_portable(error: Exception) -> Exception:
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

"""Worker processes for the ClientApp and ServerApp, started from a preloaded fork server."""

import logging
import multiprocessing
import multiprocessing.util
import os
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from multiprocessing.forkserver import ensure_running
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import cast

import psutil
from flwr.app import Context, Error, Message, RecordDict, UserConfig

from fedkd._utils.disk import disk_full_error, is_disk_error
from fedkd._utils.host_process import NO_AUTOLOGGING
from fedkd._utils.logs import configure_logging
from fedkd._utils.progress import STAGE_LISTENERS
from fedkd.app.deploy.daemon import LOG_TIME_FORMAT
from fedkd.app.engines.apps import app_module_name, client_app
from fedkd.errors import DeployError, FedkdError
from fedkd.federation.agreement import is_approved
from fedkd.federation.protocol.messages import PROCESS_DIED
from fedkd.federation.teacher_files import TeacherFiles

logger = logging.getLogger(__name__)

MAX_LIFETIME_SECONDS = 3600.0
MAX_MEMORY_GROWTH = 0.25  # Fraction of system memory, measured from the first reply.
_RAISED = 2  # Flower's error code.


def forkserver_context(app: str, *more: str) -> multiprocessing.context.ForkServerContext:
    """Start a fork server that preloads ``app`` ("clients" or "server") and return its context.

    ``more`` are modules that each :class:`ForkedCall` would otherwise import.
    """
    os.environ["PYTHONSAFEPATH"] = "1"  # Never import from the working directory.
    # Abstract sockets are accessible to every user on the machine.
    multiprocessing.util.abstract_sockets_supported = False  # type: ignore[misc]  # typed as Final
    context = multiprocessing.get_context("forkserver")
    modules = [__name__, app_module_name(f"{app}.app"), "fedkd.app.deploy.approval.decisions"]
    context.set_forkserver_preload(["fedkd._utils.preload", *modules, *more])
    ensure_running()
    return context


def _fork(app: str, target: Callable[..., None], *args: object) -> tuple[BaseProcess, Connection]:
    """Call ``target(pipe, *args)`` in a new process; return it and the other end of the pipe."""
    ours, theirs = (context := forkserver_context(app)).Pipe()
    process = context.Process(target=_child, args=(target, theirs, *args), daemon=True)
    with theirs:
        process.start()
    return process, ours


def _child(target: Callable[..., None], *args: object) -> None:
    def exit_with_parent() -> None:
        cast("BaseProcess", multiprocessing.parent_process()).join()
        os._exit(1)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    configure_logging(time_format=LOG_TIME_FORMAT)
    with NO_AUTOLOGGING:
        target(*args)


class Worker:
    """A long-lived process that handles a client's requests and keeps its models in memory.

    To free leaked memory, it is restarted before a request if it is an hour old or has grown by a
    quarter of system memory since its first reply. A model loaded for that reply does not count.
    It is also restarted if it has died, or if it may have imported another version of a teacher.
    """

    def __init__(self, data: Path) -> None:
        """Start the worker for the client's state directory ``data``."""
        self._data = str(data)
        self._base_memory: float | None = None
        self._teacher_stamp: list[int] = []
        self._start()

    def handle(self, message: Message, node: int, config: UserConfig) -> Message:
        """Return the reply to a request, or an error message if the process dies."""
        stamp = self._stamp_teacher(config)
        if self._needs_restart() or (stamp and self._teacher_stamp not in ([], stamp)):
            self.stop()
            self._start()
        self._teacher_stamp = stamp or self._teacher_stamp
        try:
            self._pipe.send((message, node, config))
            reply: Message = self._pipe.recv()
        except EOFError, OSError:
            self.stop()  # Restart now, since a dead process briefly still appears to be alive.
            self._start()
            return Message(Error(PROCESS_DIED, "the client's process died"), reply_to=message)
        if self._base_memory is None:
            self._base_memory = self._memory_fraction()
        return reply

    def stop(self) -> None:
        """Kill the worker process."""
        self._pipe.close()
        self._process.kill()
        self._process.join()

    def _start(self) -> None:
        self._process, self._pipe = _fork("clients", handle_requests, self._data)
        self._expires = time.monotonic() + MAX_LIFETIME_SECONDS
        self._base_memory = None
        self._teacher_stamp = []

    def _stamp_teacher(self, config: UserConfig) -> list[int]:
        """Return the stamp of a request's pretrained teacher, or [] if it will not load one."""
        state = Path(self._data)
        job = Path(str(config.get("run-folder"))).parent.name
        return TeacherFiles.read(state / job).stamp() if is_approved(state, job) else []

    def _needs_restart(self) -> bool:
        if not self._process.is_alive() or time.monotonic() > self._expires:
            return True
        if self._base_memory is None:
            return False
        return self._memory_fraction() - self._base_memory > MAX_MEMORY_GROWTH

    def _memory_fraction(self) -> float:
        """Return the worker's resident memory as a fraction of system memory, or 0 if it died."""
        try:
            return psutil.Process(self._process.pid).memory_percent() / 100
        except psutil.Error:
            return 0.0


def handle_requests(pipe: Connection, data: str) -> None:
    """Run the ClientApp on each request from ``pipe`` until the pipe is closed."""
    from fedkd.app.deploy.reply_times import coarse_reply_time  # noqa: PLC0415  # imports PyTorch

    app = client_app()
    while True:
        try:
            message, node, config = pipe.recv()
        except EOFError:
            return
        run = message.metadata.run_id
        context = Context(run, node, {"data-dir": data}, RecordDict(), config)
        try:
            folder = str(config.get("run-folder"))
            with coarse_reply_time(Path(data), folder, message):
                reply = app(message, context)
        except Exception as error:  # Unknown request type; handlers return errors as refusals.
            logger.error("Request %s failed: %r", message.metadata.message_type, error)
            reply = Message(Error(_RAISED, type(error).__name__), reply_to=message)
        pipe.send(reply)


class ForkedCall[T]:
    """A function call in a forked process. ``stage`` is its latest progress label."""

    def __init__(self, app: str, function: Callable[..., T], *arguments: object) -> None:
        self._process, self._pipe = _fork(app, _call, function, arguments)
        self.stage, self._outcome = "starting", list[T | FedkdError]()

    def done(self, timeout: float | None = 0) -> bool:
        """Return whether the call has ended, waiting ``timeout`` seconds for each sign of life."""
        try:
            while not self._outcome and self._pipe.poll(timeout):
                self.stage, *self._outcome = self._pipe.recv()
        except EOFError, OSError:
            message = "The worker process died. See logs/fedkd.log or the service's output."
            self._outcome = [DeployError(message, code="process_died")]
        return bool(self._outcome)

    def result(self) -> T:
        """Wait for the return value. Raise the call's :class:`FedkdError`, or one for a crash."""
        self.done(None)
        self.kill()
        if isinstance(outcome := self._outcome[0], FedkdError):
            raise outcome
        return outcome

    def kill(self) -> None:
        """End the process."""
        self._process.kill()
        self._process.join()


def _call(pipe: Connection, function: Callable[..., object], arguments: tuple[object, ...]) -> None:
    STAGE_LISTENERS.append(lambda label: pipe.send([label]))
    try:
        pipe.send(["done", function(*arguments)])
    except Exception as error:
        if is_disk_error(error):
            pipe.send(["failed", disk_full_error()])
        elif isinstance(error, FedkdError):
            pipe.send(["failed", error])
        else:
            raise


def repeat(step: Callable[[], None], seconds: float) -> threading.Thread:
    """Call ``step`` forever in a thread. A bad message or an outage must not stop a service."""

    def loop() -> None:
        while True:
            try:
                step()
            except Exception as error:
                logger.warning("Retrying after %.1000r", error)
                time.sleep(1)
            time.sleep(seconds)

    thread = threading.Thread(target=loop, daemon=True)
    thread.start()
    return thread

"""Worker processes for the ClientApp and ServerApp, started from a preloaded fork server."""

from __future__ import annotations

import logging
import multiprocessing
import multiprocessing.util
import os
import threading
import time
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.forkserver import ensure_running
from multiprocessing.process import BaseProcess
from pathlib import Path

import psutil
from flwr.app import Context, Error, Message, RecordDict
from flwr.serverapp import Grid

from fedkd._flower import executor
from fedkd._flower.node import RunConfig
from fedkd.deploy.settings import WORK_DIR, check_code_version
from fedkd.engines.apps import app_module_name, client_app, server_app
from fedkd.errors import DeployError
from fedkd.logs import configure_logging
from fedkd.protocol.messages import max_reply_bytes
from fedkd.run_directory import RunDirectory

logger = logging.getLogger(__name__)

MAX_LIFETIME_SECONDS = 3600.0
MAX_MEMORY_GROWTH = 0.25  # Fraction of system memory, measured from the first reply.
_RAISED, _CRASHED = 2, 8  # Flower's error codes.


def forkserver_context(app: str) -> multiprocessing.context.ForkServerContext:
    """Start a fork server that preloads ``app`` ("clients" or "server") and return its context."""
    os.environ["PYTHONSAFEPATH"] = "1"  # Never import from the working directory.
    # Abstract sockets are accessible to every user on the machine.
    multiprocessing.util.abstract_sockets_supported = False  # type: ignore[misc]  # typed as Final
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([app_module_name(f"{app}.app")])
    ensure_running()
    return context


class Worker:
    """A long-lived process that handles a client's requests and keeps its models in memory.

    It is restarted before a request if it has died, is an hour old, or has grown by a quarter of
    system memory since its first reply. A large model loaded for the first reply does not count.
    """

    def __init__(self, data: Path) -> None:
        """Start the worker for the client's state directory ``data``."""
        self._data = str(data)
        self._context = forkserver_context("clients")
        self._base_memory: float | None = None
        self._start()

    def handle(self, message: Message, node: int, config: RunConfig) -> Message:
        """Return the reply to a request, or an error message if the process dies."""
        if self._needs_restart():
            self.stop()
            self._start()
        try:
            self._pipe.send((message, node, config))
            reply: Message = self._pipe.recv()
        except (EOFError, OSError):
            self.stop()  # Restart now, since a dead process briefly still appears to be alive.
            self._start()
            return Message(Error(_CRASHED, "the client's process died"), reply_to=message)
        if self._base_memory is None:
            self._base_memory = self._memory_fraction()
        return reply

    def stop(self) -> None:
        """Kill the worker process."""
        self._pipe.close()
        self._process.kill()
        self._process.join()

    def _start(self) -> None:
        self._pipe, child_pipe = self._context.Pipe()
        self._process: BaseProcess = self._context.Process(
            target=handle_requests, args=(child_pipe, self._data), daemon=True
        )
        self._process.start()
        self._started_at, self._base_memory = time.monotonic(), None
        child_pipe.close()

    def _needs_restart(self) -> bool:
        memory = self._memory_fraction()
        if memory is None or not self._process.is_alive():
            return True
        grown = self._base_memory is not None and memory > self._base_memory + MAX_MEMORY_GROWTH
        return grown or time.monotonic() - self._started_at > MAX_LIFETIME_SECONDS

    def _memory_fraction(self) -> float | None:
        try:
            return psutil.Process(self._process.pid).memory_percent() / 100
        except psutil.Error:
            return None


def handle_requests(pipe: Connection, data: str) -> None:
    """Run the ClientApp on each request from ``pipe`` until the pipe is closed."""
    _exit_with_parent()
    configure_logging()
    app = client_app()
    while True:
        try:
            message, node, config = pipe.recv()
        except EOFError:
            return
        run = message.metadata.run_id
        context = Context(run, node, {"data-dir": data}, RecordDict(), config)
        try:
            reply = app(message, context)
        except Exception as error:  # Unknown request type; handlers return errors as refusals.
            logger.error("Request %s failed: %r", message.metadata.message_type, error)
            reply = Message(Error(_RAISED, type(error).__name__), reply_to=message)
        pipe.send(reply)


def serve_run(server: str, ca: bytes, token: str, code: str) -> None:
    """Execute one run with the installed ServerApp, whose fedkd version is ``code``."""
    _exit_with_parent()
    configure_logging()
    executor.execute_run(server, ca, token, partial(run_server_app, code), max_reply_bytes)


def run_server_app(code: str, grid: Grid, context: Context) -> None:
    """Run the installed ServerApp after validating the submitted version and run directory."""
    check_code_version(context.run_config, code)
    config = context.run_config
    requested = str(config.get("run-folder", ""))
    folder, runs = Path(WORK_DIR, requested).resolve(), Path(WORK_DIR, "runs").resolve()
    if not folder.is_relative_to(runs) or folder.name != str(config.get("seed")):
        raise DeployError(
            "The run directory $value must be inside runs/ and end with the seed.",
            key="run-folder",
            value=requested,
            hint="Submit runs with `fedkd run --backend remote`.",
        )
    if not RunDirectory(folder).scenario.is_file():
        raise DeployError(
            "The server has not prepared the run $value.",
            key="run-folder",
            value=requested,
            code="not_prepared",
            hint="Submit the same scenario file as in the server's directory, or run "
            "`fedkd deploy check` there with yours.",
        )
    context.run_config = dict(config) | {"run-folder": str(folder)}
    server_app()(grid, context)


def _exit_with_parent() -> None:
    """Exit as soon as the parent process does, even in the middle of a request."""
    parent = multiprocessing.parent_process()
    assert parent is not None

    def wait() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()

"""Processes with the apps in them, forked from one that has imported them already.

The parts of this module that answer and run are called in those processes.
"""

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
from fedkd.errors import DeployError, expected
from fedkd.logs import configure_logging
from fedkd.protocol.messages import max_reply_bytes
from fedkd.run_directory import RunDirectory

logger = logging.getLogger(__name__)

MAX_LIFETIME_SECONDS = 3600.0
MAX_MEMORY_GROWTH = 0.25  # of the machine's memory, since the first reply
_RAISED, _CRASHED = 2, 8  # Flower's numbers for what went wrong


def forkserver_context(app: str) -> multiprocessing.context.ForkServerContext:
    """Return what forks processes that have ``app`` ("clients" or "server") imported."""
    os.environ["PYTHONSAFEPATH"] = "1"  # no code from the current folder
    multiprocessing.util.abstract_sockets_supported = False  # type: ignore[misc]  # open to all users
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([app_module_name(f"{app}.app")])
    ensure_running()
    return context


class Worker:
    """The warm process that answers for a client; it keeps models and caches between requests.

    One that has died, is an hour old or has grown by a quarter of the machine's memory since its
    first reply gives way to a new one before the next request. A large model that the first reply
    needed may stay.
    """

    def __init__(self, data: Path) -> None:
        """Start it for the client whose agreed configurations lie in ``data``."""
        self._data = str(data)
        self._context = forkserver_context("clients")
        self._settled: float | None = None
        self._start()

    def handle(self, message: Message, node: int, config: RunConfig) -> Message:
        """Return the client's reply to a request, an error where the process dies meanwhile."""
        if self._is_worn():
            self.stop()
            self._start()
        try:
            self._pipe.send((message, node, config))
            reply: Message = self._pipe.recv()
        except (EOFError, OSError):
            self.stop()  # now: for a moment the dead process still counts as alive
            self._start()
            return Message(Error(_CRASHED, "the client's process died"), reply_to=message)
        if self._settled is None:
            self._settled = self._memory()
        return reply

    def stop(self) -> None:
        """End the process."""
        self._pipe.close()
        self._process.kill()
        self._process.join()

    def _start(self) -> None:
        self._pipe, end = self._context.Pipe()
        self._process: BaseProcess = self._context.Process(
            target=handle_requests, args=(end, self._data), daemon=True
        )
        self._process.start()
        self._began, self._settled = time.monotonic(), None
        end.close()

    def _is_worn(self) -> bool:
        memory = self._memory()
        if memory is None or not self._process.is_alive():
            return True
        grown = self._settled is not None and memory > self._settled + MAX_MEMORY_GROWTH
        return grown or time.monotonic() - self._began > MAX_LIFETIME_SECONDS

    def _memory(self) -> float | None:
        """Return the share of the machine's memory that the process holds; None without one."""
        try:
            return psutil.Process(self._process.pid).memory_percent() / 100
        except psutil.Error:
            return None


def handle_requests(pipe: Connection, data: str) -> None:
    """Answer what comes through ``pipe`` until its other end is gone."""
    _end_with_parent()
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
        except Exception as error:  # of an unknown request; the client's own are refusals
            logger.error("Request %s failed: %r", message.metadata.message_type, error)
            reply = Message(Error(_RAISED, type(error).__name__), reply_to=message)
        pipe.send(reply)


def serve_run(server: str, ca: bytes, token: str, code: str) -> None:
    """Carry out one run at the server with the installed app, which is of fedkd ``code``."""
    _end_with_parent()
    configure_logging()
    executor.execute_run(server, ca, token, partial(run_server_app, code), max_reply_bytes)


def run_server_app(code: str, grid: Grid, context: Context) -> None:
    """Run the installed ServerApp where the run names this code and a folder that is laid out.

    Raises :class:`~fedkd.errors.DeployError` for any other run.
    """
    check_code_version(context.run_config, code)
    config = context.run_config
    named = str(config.get("run-folder", ""))
    folder, runs = Path(WORK_DIR, named).resolve(), Path(WORK_DIR, "runs").resolve()
    if not folder.is_relative_to(runs) or folder.name != str(config.get("seed")):
        relation = "lie in runs/ and end with the seed"
        raise DeployError(expected("run-folder", named, relation, "fedkd run --backend remote"))
    if not RunDirectory(folder).scenario.is_file():
        raise DeployError(
            "The server has not prepared the run $value.",
            key="run-folder",
            value=named,
            code="not_prepared",
            hint="Submit the same scenario file as in the server's directory, or run "
            "`fedkd deploy check` there with yours.",
        )
    context.run_config = dict(config) | {"run-folder": str(folder)}
    server_app()(grid, context)


def _end_with_parent() -> None:
    """End this process when the one that asked for it is gone, in mid-answer too."""
    parent = multiprocessing.parent_process()
    assert parent is not None

    def wait() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()

"""What runs at a client and beside the server: installed code only, whatever a run brings along."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import NoReturn

from flwr.app import Message

from fedkd._flower import executor
from fedkd._flower.node import ClientConnection, RunConfig, connect_client
from fedkd.deploy.settings import (
    STATE_DIR,
    check_code_version,
    installed_code_version,
    is_server,
    read_client_settings,
    read_server_settings,
)
from fedkd.deploy.worker import Worker, forkserver_context, serve_run
from fedkd.errors import DeployError
from fedkd.protocol.messages import Failure, refusal_content

logger = logging.getLogger(__name__)

ONLINE_MARKER = "online as node"
_QUEUE_SECONDS = 1.0


def serve(folder: Path) -> NoReturn:
    """Answer for a client, or carry out the server's runs, until this process is ended."""
    for number in (signal.SIGTERM, signal.SIGINT):  # Flower sends the second where a key is refused
        signal.signal(number, lambda number, frame: sys.exit(f"ended by signal {number}"))
    folder = folder.resolve()
    os.chdir(folder)  # what the scenario names lies relative to it, as it did for `check`
    logger.info("fedkd %s", installed_code_version())
    if is_server(folder):
        serve_runs(folder)
    else:
        serve_client(folder)


def serve_client(folder: Path) -> NoReturn:
    """Answer the requests for the client whose folder this is."""
    worker = Worker(folder / STATE_DIR)
    settings = read_client_settings(folder)
    with connect_client(settings.server, folder / "ca.crt", folder / "node.key") as connection:
        logger.info("%s: %s %s", settings.name, ONLINE_MARKER, connection.node.node_id)
        while True:
            try:
                _answer_next(connection, worker)
            except Exception as error:  # one bad request, or an error of the server's
                logger.warning("Request lost: %r", error)
                time.sleep(_QUEUE_SECONDS)


def _answer_next(connection: ClientConnection, worker: Worker) -> None:
    """Wait for the next request and answer it."""
    received = connection.receive()
    if received is None:
        return
    message, config = received
    node, began = connection.node.node_id, time.monotonic()
    reply = _refuse_other_code(message, config) or worker.handle(message, node, config)
    seconds = time.monotonic() - began
    connection.send(reply, seconds)
    logger.info("%s %.2f s", message.metadata.message_type, seconds)


def _refuse_other_code(message: Message, config: RunConfig) -> Message | None:
    try:
        check_code_version(config, installed_code_version())
    except DeployError as error:
        return Message(refusal_content(Failure.from_error(error)), reply_to=message)
    return None


def serve_runs(folder: Path) -> NoReturn:
    """Carry out each run that is submitted to the server whose folder this is."""
    threading.Thread(target=_end_with, args=(os.getppid(),), daemon=True).start()
    server, context = (
        read_server_settings(folder).shell_variables["executor"],
        forkserver_context("server"),
    )
    ca, secret = (folder / "ca.crt").read_bytes(), (folder / "executor.secret").read_bytes()
    queue, code = executor.RunQueue(server, ca, secret), installed_code_version()
    while True:
        try:
            token = queue.acquire()
            if token is not None:
                context.Process(
                    target=serve_run, args=(server, ca, token, code), daemon=True
                ).start()
        except Exception as error:  # of the server's: it may be starting, or busy
            logger.warning("The SuperLink did not respond: %r", error)
        time.sleep(_QUEUE_SECONDS)


def _end_with(parent: int) -> None:
    """End this process soon after its parent, the server itself."""
    while os.getppid() == parent:
        time.sleep(_QUEUE_SECONDS)
    os.kill(os.getpid(), signal.SIGTERM)

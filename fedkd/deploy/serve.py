"""Main loops of deployed clients and of the server. They never execute code sent with a run."""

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
from fedkd._flower.node import ClientConnection, connect_client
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
_POLL_SECONDS = 1.0


def serve(folder: Path) -> NoReturn:
    """Serve a client's requests or execute the server's runs until the process is terminated."""
    for signum in (signal.SIGTERM, signal.SIGINT):  # Flower sends SIGINT if the key is rejected.
        signal.signal(signum, lambda signum, frame: sys.exit(f"Terminated by signal {signum}."))
    folder = folder.resolve()
    os.chdir(folder)  # Scenario paths are relative to the deployment directory.
    logger.info("fedkd %s", installed_code_version())
    if is_server(folder):
        serve_runs(folder)
    else:
        serve_client(folder)


def serve_client(folder: Path) -> NoReturn:
    """Connect to the server and handle its requests indefinitely."""
    worker = Worker(folder / STATE_DIR)
    settings = read_client_settings(folder)
    with connect_client(settings.server, folder / "ca.crt", folder / "node.key") as connection:
        logger.info("%s: %s %s", settings.name, ONLINE_MARKER, connection.node.node_id)
        while True:
            try:
                _handle_next_request(connection, worker)
            except Exception as error:  # A bad request or a server error must not stop the client.
                logger.warning("Request lost: %r", error)
                time.sleep(_POLL_SECONDS)


def _handle_next_request(connection: ClientConnection, worker: Worker) -> None:
    received = connection.receive()
    if received is None:
        return
    message, config = received
    node, start = connection.node.node_id, time.monotonic()
    try:
        check_code_version(config, installed_code_version())
    except DeployError as error:
        reply = Message(refusal_content(Failure.from_error(error)), reply_to=message)
    else:
        reply = worker.handle(message, node, config)
    seconds = time.monotonic() - start
    connection.send(reply, seconds)
    logger.info("%s %.2f s", message.metadata.message_type, seconds)


def serve_runs(folder: Path) -> NoReturn:
    """Poll the SuperLink for submitted runs and execute each in a new process."""
    threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    server = read_server_settings(folder).shell_variables["executor"]
    context = forkserver_context("server")
    ca, secret = (folder / "ca.crt").read_bytes(), (folder / "executor.secret").read_bytes()
    queue, code = executor.RunQueue(server, ca, secret), installed_code_version()
    while True:
        try:
            token = queue.acquire()
            if token is not None:
                context.Process(
                    target=serve_run, args=(server, ca, token, code), daemon=True
                ).start()
        except Exception as error:  # The SuperLink may be starting or busy.
            logger.warning("The SuperLink did not respond: %r", error)
        time.sleep(_POLL_SECONDS)


def _exit_with_parent(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(_POLL_SECONDS)
    os.kill(os.getpid(), signal.SIGTERM)

"""What runs at a party and beside the server: installed code only, whatever a run brings along."""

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
from fedkd._flower.node import PartyConnection, RunConfig, connect_party
from fedkd.deploy.settings import (
    STATE,
    check_code,
    installed_code,
    is_server,
    read_party,
    read_server,
)
from fedkd.deploy.worker import Worker, fork_from, serve_run
from fedkd.errors import DeployError
from fedkd.protocol.messages import Failure, refusal_content

logger = logging.getLogger(__name__)

ONLINE = "online as node"
_QUEUE_SECONDS = 1.0


def serve(folder: Path) -> NoReturn:
    """Answer for a party, or carry out the server's runs, until this process is ended."""
    for number in (signal.SIGTERM, signal.SIGINT):  # Flower sends the second where a key is refused
        signal.signal(number, lambda number, frame: sys.exit(f"ended by signal {number}"))
    folder = folder.resolve()
    os.chdir(folder)  # what the scenario names lies relative to it, as it did for `check`
    logger.info("fedkd %s", installed_code())
    if is_server(folder):
        serve_runs(folder)
    else:
        serve_party(folder)


def serve_party(folder: Path) -> NoReturn:
    """Answer the requests for the party whose folder this is."""
    worker = Worker(folder / STATE)
    settings = read_party(folder)
    with connect_party(settings.server, folder / "ca.crt", folder / "node.key") as connection:
        logger.info("%s: %s %s", settings.name, ONLINE, connection.node.node_id)
        while True:
            try:
                _answer_next(connection, worker)
            except Exception as error:  # one bad request, or an error of the server's
                logger.warning("Request lost: %r", error)
                time.sleep(_QUEUE_SECONDS)


def _answer_next(connection: PartyConnection, worker: Worker) -> None:
    """Wait for the next request and answer it."""
    received = connection.receive()
    if received is None:
        return
    message, config = received
    node, began = connection.node.node_id, time.monotonic()
    reply = _refuse_other_code(message, config) or worker.answer(message, node, config)
    seconds = time.monotonic() - began
    connection.send(reply, seconds)
    logger.info("%s %.2f s", message.metadata.message_type, seconds)


def _refuse_other_code(message: Message, config: RunConfig) -> Message | None:
    try:
        check_code(config, installed_code())
    except DeployError as error:
        return Message(refusal_content(Failure.from_error(error)), reply_to=message)
    return None


def serve_runs(folder: Path) -> NoReturn:
    """Carry out each run that is submitted to the server whose folder this is."""
    threading.Thread(target=_end_with, args=(os.getppid(),), daemon=True).start()
    server, context = read_server(folder).shell["executor"], fork_from("server")
    ca, secret = (folder / "ca.crt").read_bytes(), (folder / "executor.secret").read_bytes()
    queue, code = executor.RunQueue(server, ca, secret), installed_code()
    while True:
        try:
            token = queue.take()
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

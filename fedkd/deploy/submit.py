"""The remote engine: starts a run on a SuperLink and follows the run until it ends."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path, PurePosixPath

import httpx
import tomli_w

from fedkd._flower.bundle import build_bundle
from fedkd._flower.control import SuperLinkControl, connect_control
from fedkd._utils.progress import LogFunction
from fedkd.deploy.layout import with_default_output
from fedkd.deploy.probe import check_server
from fedkd.deploy.settings import installed_code_version, split_address
from fedkd.errors import DeployError, QuorumError, expected
from fedkd.scenario.config import Scenario
from fedkd.task import get_task

COMPLETED = "finished:completed"
POLL_SECONDS = 3.0
_LOG_SECONDS = 10.0
# A SuperLink starts a run at once; where its executor has died it never does, and does not say so.
_PENDING_SECONDS = 180.0
UNRESPONSIVE_TIMEOUT, RETRY_SECONDS = 30.0, 1.0  # how long a silent server is asked, and how often


@dataclass(frozen=True)
class SubmittedRun:
    """A run that was completed. ``folder`` lies below the server operator's folder."""

    seed: int
    run: int
    folder: PurePosixPath


def run_remote(
    scenario: Scenario, server: str, ca: Path, token: Path, *, log: LogFunction = lambda line: None
) -> tuple[SubmittedRun, ...]:
    """Run every seed on a SuperLink and return where the results lie there.

    A command that is stopped stops its run.

    Args:
        scenario: what to run; the server's folder must hold the same.
        server: the SuperLink's ``HOST:PORT``.
        ca: certificate of the authority that signed the server's.
        token: file with the deployment's token.
        log: takes the lines of the log.

    Raises:
        DeployError: the server cannot be reached over TLS, or a run does not complete.
        QuorumError: too few nodes are online.
    """
    get_task(scenario).check(scenario, deployed=True)
    check_server(server, ca)
    runs = []
    app = build_app_bundle()
    with connect_control(server, ca, token) as control:
        require_nodes(control, scenario.clients.quorum or scenario.clients.count)
        for seed in scenario.seeds:
            folder = with_default_output(scenario).folder(seed).as_posix()
            values = {"run-folder": folder, "code": installed_code_version()}
            run = control.submit(app, {"seed": seed, **values})
            log(f"seed {seed}: run {run} on {server}")
            try:
                follow_run(control, run, folder, log)
            except httpx.TransportError as error:
                remedy = "the same command once it does: it goes on from what was accepted"
                raise DeployError(
                    expected("server", server, f"answer ({error})", remedy)
                ) from error
            runs.append(SubmittedRun(seed, run, PurePosixPath("work", folder)))
    return tuple(runs)


def result_locations(submitted: tuple[SubmittedRun, ...], server: str) -> list[str]:
    """Return the lines that say where the results are and how to copy them."""
    host, _ = split_address(server)
    base = submitted[0].folder.parent
    lines = [f"On {host}, in the server's folder (that of superlink.sh):"]
    for run in submitted:
        lines.append(f"  seed {run.seed}   {run.folder}/   student {run.folder}/student/")
    return [
        *lines,
        f"Table and page   fedkd report {base}   (there)",
        f"Copy             scp -r USER@{host}:FOLDER/{base} .",
        "`fedkd deploy status FOLDER` there prints the whole paths.",
    ]


def require_nodes(control: SuperLinkControl, quorum: int) -> None:
    """Raise :class:`QuorumError` unless a quorum of nodes is online."""
    nodes = control.nodes()
    online = sum(node.status == "online" for node in nodes)
    if online < quorum:
        raise QuorumError(
            expected(
                "nodes online",
                online,
                f"be at least quorum={quorum} ({len(nodes)} are registered)",
                "fedkd deploy up at the missing clients, or a smaller clients.quorum",
            )
        )


def build_app_bundle() -> bytes:
    """Return a Flower app bundle without code: each machine carries out what is installed."""
    app = {
        "publisher": "fedkd",
        "components": {"serverapp": "server.app:app", "clientapp": "clients.app:app"},
        "config": {"seed": 0, "run-folder": "", "code": ""},
    }
    project = {"name": "fedkd", "version": metadata.version("fedkd"), "license": "Apache-2.0"}
    values = {"project": project, "tool": {"flwr": {"app": app}}}
    return build_bundle(tomli_w.dumps(values))


def follow_run(control: SuperLinkControl, run: int, folder: str, log: LogFunction) -> None:
    """Wait until a run has ended, passing on what it prints.

    Args:
        control: of its server.
        run: its number there; it is stopped where this is interrupted.
        folder: where its results go, for errors.
        log: takes the lines of its log.

    Raises:
        DeployError: it did not complete.
        httpx.TransportError: the server has been out of reach for half a minute.
    """
    reader = threading.Thread(target=_read, args=(control.stream_logs(run), log), daemon=True)
    reader.start()
    last_start = time.monotonic() + _PENDING_SECONDS
    try:
        while not (status := _status(control, run)).startswith("finished"):
            if status == "pending" and time.monotonic() > last_start:
                raise DeployError(
                    expected("run", run, "start", "fedkd deploy down and up at the server")
                )
            # The log ends with the run; where it has broken off, the status is all there is.
            reader.join(POLL_SECONDS) if reader.is_alive() else time.sleep(POLL_SECONDS)
        reader.join(_LOG_SECONDS)
    except httpx.TransportError:  # there is nobody to stop the run
        raise
    except BaseException:
        control.stop(run)
        raise
    if status != COMPLETED:
        details = control.failure_details(run) or "See the log of superlink.sh on the server."
        raise DeployError(
            f"Run {run} ({folder}) ended as {status}. {details}",
            code="run_failed",
            hint="Accepted replies are kept, so the same command resumes the run.",
        )


def _status(control: SuperLinkControl, run: int) -> str:
    """Return the status of a run; a server that is out of reach for a moment is asked again."""
    last_try = time.monotonic() + UNRESPONSIVE_TIMEOUT
    while True:
        try:
            return control.status(run)
        except httpx.TransportError:
            if time.monotonic() > last_try:
                raise
            time.sleep(RETRY_SECONDS)


def _read(log: Iterator[str], on_line: LogFunction) -> None:
    """Pass the log on, tracebacks left out: the line that ends one says enough."""
    inside = False
    try:
        for line in (line for piece in log for line in piece.splitlines()):
            starts = line.startswith("Traceback (most recent call last)")
            inside = starts or (inside and line[:1].isspace())
            if line.strip() and not inside:
                on_line(f"  {line.rstrip()}")
    except httpx.HTTPError:
        return  # the run's status says what has happened

"""The remote backend: submit runs to a SuperLink and stream their logs."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from importlib import metadata
from pathlib import Path, PurePosixPath

import httpx
import tomli_w

from fedkd._flower.bundle import build_bundle
from fedkd._flower.control import SuperLinkControl, connect_control, unreachable_error
from fedkd._utils.progress import LogFunction
from fedkd.deploy.probe import check_server
from fedkd.deploy.settings import installed_code_version, split_address, with_default_output
from fedkd.errors import DeployError, QuorumError
from fedkd.scenario.config import Scenario
from fedkd.task import get_task

COMPLETED = "finished:completed"
POLL_SECONDS = 3.0
_LOG_SECONDS = 10.0
# If the executor has died, runs stay pending forever without an error.
_PENDING_SECONDS = 180.0
UNRESPONSIVE_TIMEOUT, RETRY_SECONDS = 30.0, 1.0


def run_remote(
    scenario: Scenario, server: str, ca: Path, token: Path, *, log: LogFunction = lambda line: None
) -> tuple[PurePosixPath, ...]:
    """Run every seed on a deployed server. Interrupting this call stops the current run.

    Args:
        scenario: Scenario to run. It must match the one in the server's directory.
        server: Address of the SuperLink as ``HOST:PORT``.
        ca: CA certificate used to verify the server.
        token: File that contains the deployment's control token.
        log: Called with each line of the run's log.

    Returns:
        Each seed's run directory, relative to the server's deployment directory.

    Raises:
        DeployError: If the server is unreachable over TLS or a run fails.
        QuorumError: If too few clients are online.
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
                failure = unreachable_error(server, error)
                failure.add_hint("Then repeat this command to resume the run.")
                raise failure from error
            runs.append(PurePosixPath("work", folder))
    return tuple(runs)


def result_locations(folders: tuple[PurePosixPath, ...], server: str) -> list[str]:
    """Return lines that explain how to find and copy the results on the server."""
    host, _ = split_address(server)
    base = folders[0].parent
    return [
        f"Results are on {host}, in the server's deployment directory (DIR):",
        *(f"  seed {folder.name}   {folder}/   student {folder}/student/" for folder in folders),
        f"Report   fedkd report {base}   (on the server)",
        f"Copy     scp -r USER@{host}:DIR/{base} .",
        "Run `fedkd deploy status DIR` on the server for absolute paths.",
    ]


def require_nodes(control: SuperLinkControl, quorum: int) -> None:
    """Raise :class:`QuorumError` unless a quorum of nodes is online."""
    nodes = control.nodes()
    online = sum(node.status == "online" for node in nodes)
    if online < quorum:
        raise QuorumError(
            f"Only {online} of {len(nodes)} registered clients are online, but $key is $value.",
            key="clients.quorum",
            value=quorum,
            hint="Run `fedkd deploy up` on the missing clients, or lower the quorum.",
        )


def build_app_bundle() -> bytes:
    """Build a Flower app bundle without code, since each machine runs its installed fedkd."""
    app = {
        "publisher": "fedkd",
        "components": {"serverapp": "server.app:app", "clientapp": "clients.app:app"},
        "config": {"seed": 0, "run-folder": "", "code": ""},
    }
    project = {"name": "fedkd", "version": metadata.version("fedkd"), "license": "Apache-2.0"}
    values = {"project": project, "tool": {"flwr": {"app": app}}}
    return build_bundle(tomli_w.dumps(values))


def follow_run(control: SuperLinkControl, run: int, folder: str, log: LogFunction) -> None:
    """Stream a run's log until it finishes. Stop the run if this call is interrupted.

    Raises:
        DeployError: If the run does not start or does not complete.
        httpx.TransportError: If the server is unreachable for 30 seconds.
    """
    reader = threading.Thread(
        target=_forward_log, args=(control.stream_logs(run), log), daemon=True
    )
    reader.start()
    deadline = time.monotonic() + _PENDING_SECONDS
    try:
        while not (status := _status(control, run)).startswith("finished"):
            if status == "pending" and time.monotonic() > deadline:
                hint = "Restart the server with `fedkd deploy down` and `fedkd deploy up`."
                raise DeployError("Run $value did not start.", key="run", value=run, hint=hint)
            # The log stream ends with the run. If it broke early, fall back to polling.
            reader.join(POLL_SECONDS) if reader.is_alive() else time.sleep(POLL_SECONDS)
        reader.join(_LOG_SECONDS)
    except httpx.TransportError:  # A stop request would not reach the server either.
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
    """Return the status of a run, retrying after transient network errors."""
    deadline = time.monotonic() + UNRESPONSIVE_TIMEOUT
    while True:
        try:
            return control.status(run)
        except httpx.TransportError:
            if time.monotonic() > deadline:
                raise
            time.sleep(RETRY_SECONDS)


def _forward_log(log: Iterator[str], on_line: LogFunction) -> None:
    """Forward log lines, reducing each traceback to its final line."""
    in_traceback = False
    with suppress(httpx.HTTPError):  # Status polling reports the failure.
        for line in (line for chunk in log for line in chunk.splitlines()):
            starts = line.startswith("Traceback (most recent call last)")
            in_traceback = starts or (in_traceback and line[:1].isspace())
            if line.strip() and not in_traceback:
                on_line(f"  {line.rstrip()}")

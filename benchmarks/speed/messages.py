"""Compare the message latency of deployed fedkd clients and standard Flower SuperNodes.

python -m benchmarks.speed.messages [--json FILE]

A server and four clients communicate over TLS on loopback. Latency is the time from
broadcasting a request to receiving the last reply. The SuperNodes run the same handler, but load it
from the app bundle in a new process for each message. They connect to a stock SuperLink and are
spared node authentication.
"""

from __future__ import annotations

import argparse
import json
import os
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import tomli_w
from flwr.app import Message
from flwr.cli.build import build_fab_from_files
from flwr.superlink.grid import HttpGrid

from benchmarks.speed.engines import environment
from fedkd._utils.processes import terminate_tree
from fedkd.app.deploy.approval.decisions import receive_job
from fedkd.app.deploy.layout import create_job
from fedkd.app.deploy.settings import PROTOCOL_VERSION
from fedkd.app.experiment.prepare import prepare_run
from fedkd.federation._flower.executor import LongPollingGrid, open_run
from fedkd.federation.protocol.messages import max_reply_bytes, read_refusal, request_content
from tests.deploy.conftest import CLIENTS
from tests.deploy.federation import enroll
from tests.system.deployment import Deployment, free_ports, running, wait_for
from tests.system.small import small

ROOT = Path(__file__).resolve().parents[2]
WARM, COLD = 20, 2  # messages after the first
TIMEOUT = 600.0
SendFunction = Callable[..., Iterable[Message]]


def bundle() -> bytes:
    """Build a Flower App Bundle containing this checkout, as SuperNodes require."""
    app = {
        "publisher": "fedkd",
        "fab-include": ["**/*.py", "**/*.toml"],
        "components": {"serverapp": "server.app:app", "clientapp": "clients.app:app"},
        "config": {"run-folder": "", "protocol": 0},
    }
    project = {"name": "fedkd", "version": "0", "license": "Apache-2.0", "dependencies": []}
    text = tomli_w.dumps({"project": project, "tool": {"flwr": {"app": app}}})
    files: dict[str, bytes | Path] = {"pyproject.toml": text.encode()}
    for package in ("fedkd", "clients", "server"):
        for file in (ROOT / package).rglob("*"):
            if file.suffix in (".py", ".toml") and "templates" not in file.parts:
                files[file.relative_to(ROOT).as_posix()] = file
    return build_fab_from_files(files)[0]


def time_messages(deployment: Deployment, run: str, count: int, send: SendFunction) -> list[float]:
    """Return the latencies, in seconds, of one initial and ``count`` subsequent messages."""
    config, seconds = {"run-folder": run, "protocol": PROTOCOL_VERSION}, []
    address = deployment.queue.server
    with open_run(address, deployment.server, config, max_reply_bytes, bundle()) as grid:
        wait_for(lambda: len(list(grid.get_node_ids())) == len(CLIENTS))
        for _ in range(1 + count):
            fields = {"request_id": f"describe/{secrets.token_hex(4)}", "attempt": 0}
            content = request_content(fields | {"limit": 65_536})
            messages = [Message(content, node, "query.describe") for node in grid.get_node_ids()]
            start = time.perf_counter()
            replies = list(send(grid, messages, timeout=TIMEOUT))
            seconds.append(time.perf_counter() - start)
            assert [read_refusal(reply.content) for reply in replies] == [None] * len(CLIENTS)
    return seconds


def start_flower(stack: ExitStack, folder: Path, port: int, program: str, *options: str) -> None:
    """Start one of Flower's own programs and wait until it listens."""
    environment = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
    environment |= {"FLWR_HOME": str(folder / "flwr"), "PYTHONPATH": str(ROOT)}
    environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    process = psutil.Popen(
        [program, "--host=127.0.0.1", f"--port={port}", *options],
        env=os.environ | environment,
        cwd=folder,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    stack.callback(terminate_tree, process)
    wait_for(lambda: any(link.laddr.port == port for link in process.net_connections()))


def measure(base: Path) -> dict[str, Any]:
    """Time fedkd clients and Flower SuperNodes on the same client directories."""
    scenario, (port, *ports) = small(base / "runs"), free_ports(1 + len(CLIENTS))
    server, *clients = enroll(base, CLIENTS, port)
    deployment, job = Deployment(server, clients), create_job(server, scenario)
    deployment.imitate(scenario, prepare_run(scenario, 0))
    assert all(receive_job(folder, job.to_bytes()) for folder in clients)
    with running(deployment):
        ours = time_messages(deployment, job.runs[0], WARM, LongPollingGrid.send_and_receive)
    with ExitStack() as stack:
        options = [
            *("--isolation=process", "--superexec-auth-secret-file=executor.secret"),
            *("--ssl-ca-certfile=ca.crt", "--ssl-certfile=server.crt", "--ssl-keyfile=server.key"),
        ]
        start_flower(stack, server, port, "flower-superlink", *options)
        for folder, node_port in zip(clients, ports, strict=True):
            options = [f"--superlink=localhost:{port}", "--root-certificates=ca.crt"]
            options += [f"--node-config=data-dir='{folder / 'state'}'"]
            start_flower(stack, folder, node_port, "flower-supernode", *options)
        stock = time_messages(deployment, job.runs[0], COLD, HttpGrid.send_and_receive)
    return {"environment": environment(), "fedkd": ours, "flower": stock}


def main() -> None:
    """Print the latency table and optionally save the measurements to ``--json``."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        metrics = measure(Path(folder))
    print("| client runtime | first message (s) | later, median (s) | later, max (s) |")
    print("|---|---:|---:|---:|")
    for name in ("fedkd", "flower"):
        first, *others = metrics[name]
        print(f"| {name} | {first:.1f} | {statistics.median(others):.2f} | {max(others):.2f} |")
    print(
        f"\nload of the machine: {metrics['environment']['load']:.1f} on "
        f"{metrics['environment']['cores']} cores"
    )
    if options.json:
        options.json.write_text(json.dumps(metrics, indent=1) + "\n")


if __name__ == "__main__":
    main()

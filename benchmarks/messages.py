"""Compare the message latency of deployed fedkd clients and standard Flower SuperNodes.

python -m benchmarks.messages [--json FILE]

A server and four authenticated clients communicate over TLS on loopback. Latency is the time from
broadcasting a request to receiving the last reply. The SuperNodes run the same handler, but load it
from the app bundle in a new process for each message.
"""

from __future__ import annotations

import argparse
import json
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import psutil
import tomli_w
from flwr.app import Context, Message
from flwr.cli.build import build_fab_from_files
from flwr.serverapp import Grid
from flwr.superlink.grid import HttpGrid

from benchmarks.engines import environment
from fedkd._flower.control import connect_control
from fedkd._flower.executor import LongPollingGrid, RunQueue, execute_run
from fedkd._utils.processes import terminate_tree
from fedkd.deploy import lifecycle
from fedkd.deploy.daemon import script_environment
from fedkd.deploy.settings import installed_code_version
from fedkd.protocol.messages import max_reply_bytes, read_refusal, request_content
from tests.system.deployment import Deployment, deployed, free_ports
from tests.system.small import run as run_inline
from tests.system.small import small

ROOT = Path(__file__).resolve().parents[1]
WARM, COLD = 20, 2  # messages after the first
TIMEOUT = 600.0
SendFunction = Callable[[Grid, Iterable[Message]], Iterable[Message]]


def bundle() -> bytes:
    """Build a Flower App Bundle containing this checkout, as SuperNodes require."""
    app = {
        "publisher": "fedkd",
        "fab-include": ["**/*.py", "**/*.toml"],
        "components": {"serverapp": "server.app:app", "clientapp": "clients.app:app"},
        "config": {"run-folder": "", "code": ""},
    }
    project = {"name": "fedkd", "version": "0", "license": "Apache-2.0", "dependencies": []}
    text = tomli_w.dumps({"project": project, "tool": {"flwr": {"app": app}}})
    files: dict[str, bytes | Path] = {"pyproject.toml": text.encode()}
    for package in ("fedkd", "clients", "server"):
        for file in (ROOT / package).rglob("*"):
            if file.suffix in (".py", ".toml") and "templates" not in file.parts:
                files[file.relative_to(ROOT).as_posix()] = file
    return build_fab_from_files(files)[0]


def time_messages(deployment: Deployment, count: int, send: SendFunction) -> list[float]:
    """Return the latencies, in seconds, of one initial and ``count`` subsequent messages."""
    folder = next((deployment.server / "work").glob("runs/*/*/0")).relative_to(
        deployment.server / "work"
    )
    ca, secret = deployment.ca.read_bytes(), (deployment.server / "executor.secret").read_bytes()
    seconds: list[float] = []

    def main(grid: Grid, context: Context) -> None:
        while len(list(grid.get_node_ids())) < len(deployment.names):
            time.sleep(1)
        for repeat in range(1 + count):
            fields = {"request_id": f"describe/{secrets.token_hex(4)}", "attempt": 0}
            content = request_content(fields | {"limit": 65_536})
            messages = [Message(content, node, "query.describe") for node in grid.get_node_ids()]
            start = time.perf_counter()
            replies = list(send(grid, messages))
            seconds.append(time.perf_counter() - start)
            assert len(replies) == len(deployment.names), (
                f"{len(replies)} replies to message {repeat}"
            )
            assert not any(read_refusal(reply.content) for reply in replies)

    with connect_control(deployment.address, deployment.ca, deployment.token) as control:
        run = control.submit(
            bundle(), {"run-folder": folder.as_posix(), "code": installed_code_version()}
        )
        queue = RunQueue(deployment.address, ca, secret)
        while (token := queue.acquire()) is None:
            time.sleep(0.1)
        execute_run(deployment.address, ca, token, main, max_reply_bytes)
        assert control.status(run) == "finished:completed"
    return seconds


def start_flower(deployment: Deployment, name: str, port: int) -> list[subprocess.Popen[bytes]]:
    """Start a standard Flower SuperNode and SuperExec for one client."""
    folder = deployment.client(name)
    secret = folder / "work" / "executor.secret"
    secret.write_text(secrets.token_hex(32))
    quiet = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
    quiet |= {"FLWR_HOME": str(folder / "state" / "flwr"), "PYTHONPATH": str(ROOT)}
    shared = ["--superexec-auth-secret-file", str(secret)]
    node = [
        "flower-supernode",
        "--isolation",
        "process",
        "--superlink",
        deployment.address,
        *shared,
    ]
    node += ["--root-certificates", str(deployment.ca), "--host", "127.0.0.1", "--port", str(port)]
    node += ["--auth-supernode-private-key", str(folder / "node.key")]
    node += ["--node-config", f"data-dir='{folder / 'state'}'"]
    executor = ["flower-superexec", "--runtime-api-address", f"127.0.0.1:{port}", "--insecure"]
    return [
        subprocess.Popen(
            command,
            env=script_environment() | quiet,
            cwd=folder / "work",
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        for command in (node, [*executor, *shared])
    ]


def measure(base: Path) -> dict[str, Any]:
    """Time fedkd clients and Flower SuperNodes on the same deployment."""
    scenario = small(base / "runs")
    metrics: dict[str, Any] = {"environment": environment()}
    with deployed(base, scenario, private=run_inline(scenario)) as deployment:
        for process in psutil.Process(
            lifecycle.get_daemon(deployment.server).process().pid
        ).children():
            terminate_tree(process)  # the benchmark process replaces the server's executor
        fedkd_times = time_messages(
            deployment, WARM, lambda g, m: LongPollingGrid.send_and_receive(g, m, timeout=TIMEOUT)
        )
        metrics["fedkd"] = fedkd_times
        for name in deployment.names:
            lifecycle.down(deployment.client(name), lambda line: None)
        started = [
            process
            for name, port in zip(deployment.names, free_ports(len(deployment.names)), strict=True)
            for process in start_flower(deployment, name, port)
        ]
        try:
            flower_times = time_messages(
                deployment, COLD, lambda g, m: HttpGrid.send_and_receive(g, m, timeout=TIMEOUT)
            )
        finally:
            for process in started:
                terminate_tree(psutil.Process(process.pid))
        metrics["flower"] = flower_times
    return metrics


def main() -> None:
    """Print the latency table and optionally save the measurements to ``--json``."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        metrics = measure(Path(folder))
    sys.stdout = sys.__stdout__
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

"""Seconds of a message on real machines: fedkd's nodes beside Flower's own, one after the other.

python -m benchmarks.messages [--json FILE]

A server and four clients on loopback, over TLS, each known by its key. A question goes to all four
at once; the time is that until the last reply is there. Flower's nodes carry out the same handler,
from the code in the run's bundle, in a new process for each message.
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
from fedkd.protocol.messages import max_reply_bytes, refusal_reason, request_content
from tests.system.deployment import Deployment, deployed, free_ports
from tests.system.small import run as run_inline
from tests.system.small import small

ROOT = Path(__file__).resolve().parents[1]
WARM, COLD = 20, 2  # messages after the first
PATIENCE = 600.0
Ask = Callable[[Grid, Iterable[Message]], Iterable[Message]]


def bundle() -> bytes:
    """Return an app with this code in it, which Flower's nodes need."""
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


def time_messages(here: Deployment, count: int, ask: Ask) -> list[float]:
    """Return the seconds of ``count`` messages and of one before them."""
    folder = next((here.server / "work").glob("runs/*/*/0")).relative_to(here.server / "work")
    ca, secret = here.ca.read_bytes(), (here.server / "executor.secret").read_bytes()
    seconds: list[float] = []

    def main(grid: Grid, context: Context) -> None:
        while len(list(grid.get_node_ids())) < len(here.names):
            time.sleep(1)
        for turn in range(1 + count):
            fields = {"request_id": f"describe/{secrets.token_hex(4)}", "attempt": 0}
            content = request_content(fields | {"limit": 65_536})
            messages = [Message(content, node, "query.describe") for node in grid.get_node_ids()]
            began = time.perf_counter()
            replies = list(ask(grid, messages))
            seconds.append(time.perf_counter() - began)
            assert len(replies) == len(here.names), f"{len(replies)} replies to message {turn}"
            assert not any(refusal_reason(reply.content) for reply in replies)

    with connect_control(here.address, here.ca, here.token) as control:
        run = control.submit(
            bundle(), {"run-folder": folder.as_posix(), "code": installed_code_version()}
        )
        queue = RunQueue(here.address, ca, secret)
        while (token := queue.acquire()) is None:
            time.sleep(0.1)
        execute_run(here.address, ca, token, main, max_reply_bytes)
        assert control.status(run) == "finished:completed"
    return seconds


def start_flower(here: Deployment, name: str, port: int) -> list[subprocess.Popen[bytes]]:
    """Start Flower's node and executor for a client, as fedkd did until 0.1."""
    folder = here.client(name)
    secret = folder / "work" / "executor.secret"
    secret.write_text(secrets.token_hex(32))
    quiet = {"FLWR_TELEMETRY_ENABLED": "0", "FLWR_DISABLE_UPDATE_CHECK": "1"}
    quiet |= {"FLWR_HOME": str(folder / "state" / "flwr"), "PYTHONPATH": str(ROOT)}
    shared = ["--superexec-auth-secret-file", str(secret)]
    node = ["flower-supernode", "--isolation", "process", "--superlink", here.address, *shared]
    node += ["--root-certificates", str(here.ca), "--host", "127.0.0.1", "--port", str(port)]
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
    """Time both ways on one deployment."""
    scenario = small(base / "runs")
    figures: dict[str, Any] = {"environment": environment()}
    with deployed(base, scenario, private=run_inline(scenario)) as here:
        for process in psutil.Process(lifecycle.get_daemon(here.server).process().pid).children():
            terminate_tree(process)  # this process carries out the runs
        quick = time_messages(
            here, WARM, lambda g, m: LongPollingGrid.send_and_receive(g, m, timeout=PATIENCE)
        )
        figures["fedkd"] = quick
        for name in here.names:
            lifecycle.down(here.client(name), lambda line: None)
        started = [
            process
            for name, port in zip(here.names, free_ports(len(here.names)), strict=True)
            for process in start_flower(here, name, port)
        ]
        try:
            slow = time_messages(
                here, COLD, lambda g, m: HttpGrid.send_and_receive(g, m, timeout=PATIENCE)
            )
        finally:
            for process in started:
                terminate_tree(psutil.Process(process.pid))
        figures["flower"] = slow
    return figures


def main() -> None:
    """Print a table; write the figures where ``--json`` says."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        figures = measure(Path(folder))
    sys.stdout = sys.__stdout__
    print("| a message to four clients | first, s | median of the others, s | slowest, s |")
    print("|---|---:|---:|---:|")
    for name in ("fedkd", "flower"):
        first, *others = figures[name]
        print(f"| {name} | {first:.1f} | {statistics.median(others):.2f} | {max(others):.2f} |")
    print(
        f"\nload of the machine: {figures['environment']['load']:.1f} on "
        f"{figures['environment']['cores']} cores"
    )
    if options.json:
        options.json.write_text(json.dumps(figures, indent=1) + "\n")


if __name__ == "__main__":
    main()

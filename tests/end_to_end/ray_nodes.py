"""A Ray cluster on this machine, started with the commands in the cluster guide."""

from __future__ import annotations

import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import psutil
import ray

ROOT = Path(__file__).resolve().parents[2]
HEAD, WORKER, RUN, SUBMIT = re.findall(
    r"```sh\n(?!ssh)(.*)\n", (ROOT / "docs/cluster.md").read_text()
)
HAS_JOB_SERVER = find_spec("aiohttp_cors") is not None  # part of ray[default]
SHARED_MACHINE = (
    "--block --object-store-memory=100000000 --min-worker-port=0 --max-worker-port=0 "
    "--disable-usage-stats --include-log-monitor=false"
)


def free_port() -> int:
    with socket.create_server(("", 0)) as server:
        return server.getsockname()[1]


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 240
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


class Cluster:
    """Ray nodes whose workers see an empty ``driver_dir``, where mount namespaces are allowed."""

    def __init__(self, driver_dir: Path) -> None:
        self.driver_dir, self.port, self.job_port = driver_dir, free_port(), free_port()
        self.nodes: list[psutil.Popen] = []
        mount = 'mount -t tmpfs -o ro none "$0" && exec "$@"'
        self.isolation = ["unshare", "-Urm", "sh", "-c", mount, str(driver_dir)]
        if not shutil.which("unshare") or subprocess.call([*self.isolation, "true"]):
            self.isolation = []

    def command(self, line: str) -> list[str]:
        """Fill this cluster's addresses into a command of the guide."""
        values = {"HEAD": "127.0.0.1", "6379": self.port, "8265": self.job_port}
        values["/data"] = self.driver_dir
        line = re.sub("|".join(values), lambda match: str(values[match[0]]), line)
        program, *arguments = shlex.split(line)
        return [str(Path(sys.executable).with_name(program)), *arguments]

    def start_head(self) -> None:
        ports = [f"--dashboard-port={self.job_port}"]
        self._start([*self.command(HEAD), "--num-gpus=0", *ports])

    def add_worker(self) -> None:
        """Start a node and wait for it, since simultaneous starts race for the same sockets."""
        count = len(ray.nodes())
        self._start([*self.isolation, *self.command(WORKER), "--num-cpus=1", "--num-gpus=1"])
        wait_until(lambda: len(ray.nodes()) > count)

    def _start(self, command: list[str]) -> None:
        command += [*SHARED_MACHINE.split(), f"--dashboard-agent-listen-port={free_port()}"]
        self.nodes.append(psutil.Popen(command, cwd="/", stdout=subprocess.DEVNULL))

    def kill(self, pid: int | None = None) -> None:
        """Kill all processes of the node that runs ``pid``, or of every node."""
        for node in list(self.nodes):
            tree = [node, *node.children(recursive=True)]
            if pid is None or pid in [process.pid for process in tree]:
                for process in tree:
                    with suppress(psutil.NoSuchProcess):
                        process.kill()
                node.wait()
                self.nodes.remove(node)

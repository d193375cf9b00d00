"""A Ray cluster on this machine, started with the commands in the cluster guide.

Use it inside ``private_ray``, whose token the nodes and the test then share.
"""

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest import mock

import psutil
import ray

from tests import private_command

ROOT = Path(__file__).resolve().parents[2]
HEAD, WORKER, RUN, SUBMIT = re.findall(
    r"```sh\n(?!ssh)(.*)\n", (ROOT / "docs/running.md").read_text()
)
PRIVATE = (sys.executable, "-P", private_command.__file__)
SHARED_MACHINE = (
    "--block --object-store-memory=100000000 --min-worker-port=0 --max-worker-port=0 "
    "--disable-usage-stats --include-log-monitor=false"
)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 240
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@contextmanager
def short_temp_dir():
    """Give Ray a directory of its own, whose path leaves room for the names of its sockets."""
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as scratch,
        mock.patch.dict(os.environ, RAY_TMPDIR=scratch, TMPDIR=scratch),
    ):
        yield


class Cluster:
    """Ray nodes whose workers see an empty ``driver_dir``, where mount namespaces are allowed."""

    def __init__(self, driver_dir: Path) -> None:
        self.driver_dir, self.port = driver_dir, free_port()
        self.nodes: list[psutil.Popen] = []
        mount = 'mount -t tmpfs -o ro none "$0" && exec "$@"'
        self.isolation = ["unshare", "-Urm", "sh", "-c", mount, str(driver_dir)]
        if not shutil.which("unshare") or subprocess.call([*self.isolation, "true"]):
            self.isolation = []

    def command(self, line: str) -> list[str]:
        """Fill this cluster's addresses into a command of the guide."""
        values = {"HEAD": "127.0.0.1", "6379": self.port, "/data": self.driver_dir}
        line = re.sub("|".join(values), lambda match: str(values[match[0]]), line)
        program, *arguments = shlex.split(line)
        return [str(Path(sys.executable).with_name(program)), *arguments]

    def start_head(self) -> None:
        self._start([*PRIVATE, *self.command(HEAD), "--num-gpus=0"])
        wait_until(Path(os.environ["RAY_TMPDIR"], "ray", "ray_current_cluster").exists)

    def add_worker(self) -> None:
        """Start a node and wait for it, since simultaneous starts race for the same sockets."""
        count = len(ray.nodes())
        resources = ["--num-cpus=1", "--num-gpus=1"]
        self._start([*self.isolation, *PRIVATE, *self.command(WORKER), *resources])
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

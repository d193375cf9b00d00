"""A loopback deployment for tests, with TLS and node authentication."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import tomli_w

from fedkd._utils.processes import terminate_tree
from fedkd.deploy import lifecycle
from fedkd.deploy.init import init_deployment
from fedkd.deploy.settings import TOKEN_FILE
from fedkd.experiment.runner import run_scenario
from fedkd.models import is_pretrained
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import load_scenario
from fedkd.scenario.privacy import PrivacyConfig
from fedkd.teachers.base import LOCATION_KEYS
from tests.system.small import write_scenario

CLIENTS = ("food", "music+sport", "travel", "work")
UP_SECONDS = 240


@dataclass(frozen=True)
class Deployment:
    """The directories and address of a running deployment."""

    root: Path
    scenario: Scenario
    inline: RunDirectory
    address: str
    names: tuple[str, ...] = CLIENTS

    @property
    def server(self) -> Path:
        return self.root / "server"

    @property
    def ca(self) -> Path:
        return self.server / "ca.crt"

    @property
    def token(self) -> Path:
        return self.server / TOKEN_FILE

    def client(self, name: str) -> Path:
        return self.root / "clients" / name

    @property
    def folders(self) -> list[Path]:
        return [*(self.client(name) for name in self.names), self.server]


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [listener.getsockname()[1] for listener in sockets]


def bring_up(*folders: Path) -> None:
    """Run `fedkd deploy up` on several directories in parallel."""
    command = [sys.executable, "-c", "from fedkd.cli.app import main; main()", "deploy", "up"]
    processes = [
        subprocess.Popen(
            [*command, str(folder)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        for folder in folders
    ]
    outputs = [process.communicate(timeout=UP_SECONDS)[0] for process in processes]
    assert [process.returncode for process in processes] == [0] * len(folders), "\n".join(outputs)


def processes_of(root: Path) -> list[psutil.Process]:
    """Return the processes whose working directory or command line contains ``root``."""
    found = []
    for process in psutil.process_iter():
        try:
            arguments = [process.cwd(), *process.cmdline()]
        except psutil.Error:
            continue
        if any(str(root) in argument for argument in arguments):
            found.append(process)
    return found


@contextmanager
def deployed(
    base: Path,
    scenario: Scenario,
    private: RunDirectory | None = None,
    names: tuple[str, ...] = CLIENTS,
) -> Iterator[Deployment]:
    """Deploy a scenario with the client data of ``private``, or else of a new inline run."""
    inline = private or run_scenario(scenario).seeds[0]
    (port,) = free_ports(1)
    root, file = base / "deployment", write_scenario(base / "small.toml", scenario)
    init_deployment(root, names, "localhost", port, file)
    for index, name in enumerate(names):
        source = inline.client(index)
        settings = root / "clients" / name / "client.toml"
        text = settings.read_text().replace('path = ""', f'path = "{source / "private.jsonl"}"')
        text = text.replace('# test = "test.csv"', f'test = "{source / "test.jsonl"}"')
        teacher = scenario.teacher.for_client(index, name)
        if is_pretrained(teacher.model):  # Only client.toml can set the model's location.
            locations = {k: v for k, v in teacher.settings.items() if k in LOCATION_KEYS}
            text = text.replace("[teacher]\n", f"[teacher]\n{tomli_w.dumps(locations)}")
        settings.write_text(text)
        allowed = (scenario.privacy or PrivacyConfig()).for_client(index, name)
        policy = settings.with_name("policy.toml")
        for key, requested, consent in (
            ("allow_codistillation", scenario.rounds, allowed.allow_codistillation),
            ("allow_pretraining", scenario.server, allowed.allow_pretraining),
            (
                "allow_student_evaluation",
                scenario.clients.evaluate_student,
                allowed.allow_student_evaluation,
            ),
        ):
            if requested and consent is not False:
                policy.write_text(f"{policy.read_text()}\n{key} = true\n")
    deployment = Deployment(root, load_scenario(file), inline, f"localhost:{port}", names)
    try:
        bring_up(deployment.server)
        bring_up(*(deployment.client(name) for name in names))
        yield deployment
    finally:
        for folder in deployment.folders:
            lifecycle.down(folder, lambda line: None)
        for process in processes_of(root):
            terminate_tree(process)

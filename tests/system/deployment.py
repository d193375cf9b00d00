"""A deployment on loopback for tests: a server and four nodes with TLS and node keys."""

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
    """Folders of a deployment in which everything runs."""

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
        made = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [one.getsockname()[1] for one in made]


def bring_up(*folders: Path) -> None:
    """`fedkd deploy up` for several folders at once, each in a process of its own."""
    command = [sys.executable, "-c", "from fedkd.cli.app import main; main()", "deploy", "up"]
    started = [
        subprocess.Popen(
            [*command, str(folder)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        for folder in folders
    ]
    told = [one.communicate(timeout=UP_SECONDS)[0] for one in started]
    assert [one.returncode for one in started] == [0] * len(folders), "\n".join(told)


def processes_of(root: Path) -> list[psutil.Process]:
    """Processes that name a file of the deployment or work in its folders."""
    found = []
    for process in psutil.process_iter():
        try:
            words = [process.cwd(), *process.cmdline()]
        except psutil.Error:
            continue
        if any(str(root) in word for word in words):
            found.append(process)
    return found


@contextmanager
def deployed(
    base: Path,
    scenario: Scenario,
    private: RunDirectory | None = None,
    names: tuple[str, ...] = CLIENTS,
) -> Iterator[Deployment]:
    """Deploy a scenario with the private rows of an inline run, made here unless it is given."""
    inline = private or run_scenario(scenario).seeds[0]
    (port,) = free_ports(1)
    root, file = base / "made", write_scenario(base / "small.toml", scenario)
    init_deployment(root, names, "localhost", port, file)
    for index, name in enumerate(names):
        own = inline.client(index)
        settings = root / "clients" / name / "client.toml"
        text = settings.read_text().replace('path = ""', f'path = "{own / "private.jsonl"}"')
        text = text.replace('# test = "test.csv"', f'test = "{own / "test.jsonl"}"')
        teacher = scenario.teacher.for_client(index, name)
        if is_pretrained(teacher.model):  # its client says where it lies
            places = {k: v for k, v in teacher.settings.items() if k in LOCATION_KEYS}
            text = text.replace("[teacher]\n", f"[teacher]\n{tomli_w.dumps(places)}")
        settings.write_text(text)
        allowed = (scenario.privacy or PrivacyConfig()).for_client(index, name)
        policy = settings.with_name("policy.toml")
        for key, asked, accepts in (
            ("allow_codistillation", scenario.rounds, allowed.allow_codistillation),
            ("allow_pretraining", scenario.server, allowed.allow_pretraining),
            (
                "allow_student_evaluation",
                scenario.clients.evaluate_student,
                allowed.allow_student_evaluation,
            ),
        ):
            if asked and accepts is not False:
                policy.write_text(f"{policy.read_text()}\n{key} = true\n")
    here = Deployment(root, load_scenario(file), inline, f"localhost:{port}", names)
    try:
        bring_up(here.server)
        bring_up(*(here.client(name) for name in names))
        yield here
    finally:
        for folder in here.folders:
            lifecycle.down(folder, lambda line: None)
        for process in processes_of(root):
            terminate_tree(process)

"""The example app runs with `flwr run` on Flower's own executables."""

import os
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx
import psutil
import pytest
import torch

from fedkd._utils.format_version import write_marker
from fedkd._utils.processes import terminate_tree
from fedkd.federation.run_directory import RunDirectory
from tests.algorithms.anchored.skewed_federation import held_out_losses
from tests.app.deploy.federation import set_perturbation_key
from tests.end_to_end.deployment import free_ports
from tests.end_to_end.ray_nodes import PRIVATE
from tests.errors import events
from tests.flower import preloaded

ROOT = Path(__file__).resolve().parents[2]
APP = ROOT / "examples" / "flower_app"
TIMEOUT = 900


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a Flower command, which is stopped after the test."""
    path = [tmp_path / "bin", Path(sys.executable).parent, os.environ["PATH"]]
    environment = os.environ | {
        "FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "0.3",
        "TEST_FLOWER_POLL_SECONDS": "0.4",
        "PATH": os.pathsep.join(map(str, path)),
        "PYTHONPATH": f"{ROOT}{os.pathsep}{os.environ['PYTHONPATH']}",
    }

    def stop(process):
        if process.poll() is None:
            terminate_tree(psutil.Process(process.pid))

    def start(home, *command):
        env = environment | {"FLWR_HOME": str(tmp_path / home)}
        process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=env))
        stack.callback(stop, process)
        return process

    with ExitStack() as stack:
        yield start


def copy_app(folder):
    """Copy the example, with ``folder`` in place of the home directory."""
    app = shutil.copytree(APP, folder / "app")
    for file in app.rglob("*.py"):
        text = file.read_text().replace("Path.home()", f'Path("{folder}")')
        file.write_text(text.replace('"~/', f'"{folder}/'))
    return app


def keep_ray_private(folder):
    """Put a launcher in ``folder`` in front of the executable that starts Flower's Ray."""
    folder.mkdir()
    command = shlex.join([*PRIVATE, str(Path(sys.executable).with_name("flwr-simulation"))])
    launcher = folder / "flwr-simulation"
    launcher.write_text(f'#!/bin/sh\ntouch "$0.used"\nexec {command} "$@"\n')
    launcher.chmod(0o755)


def wait_until_healthy(superlink, address):
    deadline = time.monotonic() + TIMEOUT
    while superlink.poll() is None and time.monotonic() < deadline:
        with suppress(httpx.HTTPError):
            httpx.get(f"http://{address}/health", trust_env=False).raise_for_status()
            return
        time.sleep(0.5)
    pytest.fail("The SuperLink did not start.")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("runtime", ["simulation", "deployment"])
def test_example_app_trains_an_accurate_student(runtime, start, tmp_path, monkeypatch):
    for index in range(2):
        node = tmp_path / f".fedkd-digits/client-{index}"
        write_marker(node)  # or the node would take the key's directory for the user's
        set_perturbation_key(node, bytes([index]) * 32)
    port, *node_ports = free_ports(3)
    address = f"127.0.0.1:{port}"
    (tmp_path / "config.toml").write_text(
        f'[superlink.loopback]\naddress = "{address}"\ninsecure = true\n'
    )
    # `flwr run` would start a simulation SuperLink itself, but detached and on a fixed port.
    options = ["--simulation"] if runtime == "simulation" else []
    superlink = start("link", "flower-superlink", "--insecure", f"--port={port}", *options)
    if runtime == "deployment":
        preloaded.write_launcher(tmp_path / "bin")
        start(".", sys.executable, "-P", preloaded.__file__, tmp_path / "bin")
    else:
        keep_ray_private(tmp_path / "bin")
    wait_until_healthy(superlink, address)
    for index, node_port in enumerate(node_ports if runtime == "deployment" else []):
        start(
            f"node-{index}",
            *("flower-supernode", "--insecure", f"--superlink={address}", f"--port={node_port}"),
            f"--node-config=partition-id={index}",
        )
    command = ["flwr", "run", copy_app(tmp_path), "loopback", "--stream"]
    assert start(".", *command).wait(TIMEOUT) == 0
    assert (tmp_path / "bin/flwr-simulation.used").exists() == (runtime == "simulation")

    monkeypatch.syspath_prepend(APP)
    from digits.data import load_test
    from digits.scenario import build_student

    student = build_student()
    student.load_state_dict(torch.load(tmp_path / "student.pt"))
    images, labels = load_test()
    assert (student(torch.from_numpy(images)).argmax(dim=1).numpy() == labels).mean() > 0.9
    (run,) = map(RunDirectory, tmp_path.glob(".fedkd-digits/server/work/runs/digits/*/0"))
    assert len(held_out_losses(run)) == 2 and not events(run, event="unusable reply")

"""The Ray engine: the same bytes, a clear end, and nothing left behind."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
from flwr.app import Context, Message
from flwr.clientapp import ClientApp
from ray.thirdparty_files import psutil

from clients.app import app
from fedkd._utils.files import read_json
from fedkd.engines import ray_cluster
from fedkd.engines.placement import detect_resources
from fedkd.errors import EngineError
from fedkd.experiment.runner import run_scenario
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from tests.system.small import COMMAND, UNLIKE_TEACHERS, small, write_scenario

SERVER = {"max_samples": 100, "select_on_validation": True}
RAY = ("raylet", "gcs_server", "ray::")


def on_ray(out: Path, *, actors: int = 2, **changes: object) -> Scenario:
    cores = detect_resources().cores
    cpus = cores / actors if cores < actors else cores // actors
    run = {
        "output_dir": str(out),
        "chunk_size": 64,
        "backend": "ray",
        "resources": {"num_cpus": cpus},
    }
    return small(out, teacher=UNLIKE_TEACHERS, server=SERVER, run=run, **changes)


def of_ray(processes: list[psutil.Process]) -> list[str]:
    found = []
    for process in processes:
        try:
            words = process.cmdline()
        except psutil.Error:
            continue
        found += [word for word in words[:1] if any(name in word for name in RAY)]
    return found


def children() -> list[psutil.Process]:
    return psutil.Process().children(recursive=True)


def variables() -> dict[str, str]:
    return {key: value for key, value in os.environ.items() if key != "PYTEST_CURRENT_TEST"}


@pytest.fixture
def nothing_left(monkeypatch):
    """No process of Ray, no folder and no changed environment stay behind."""
    with tempfile.TemporaryDirectory(prefix="r") as own:  # other tests start Ray at the same time
        monkeypatch.setattr(tempfile, "tempdir", own)
        environment = variables()
        yield
        assert of_ray(children()) == []
        assert list(Path(own).glob("fedkd-ray-*")) == []
        assert variables() == environment


@pytest.fixture(scope="module")
def inline(tmp_path_factory) -> RunDirectory:
    out = tmp_path_factory.mktemp("inline")
    return run_scenario(small(out, teacher=UNLIKE_TEACHERS, server=SERVER)).seeds[0]


def same(one: RunDirectory, two: RunDirectory) -> None:
    assert one.root.name == two.root.name
    assert one.root.parent.name == two.root.parent.name, "the engine changed the configuration"
    first, second = read_json(one.result), read_json(two.result)
    for key in ("hashes", "methods", "baselines"):
        assert first[key] == second[key]
    sent = [{p: count["up"] for p, count in r["bytes"].items()} for r in (first, second)]
    assert sent[0] == sent[1]
    for file in sorted(one.transfer_predictions.rglob("*.npy")):
        assert (
            file.read_bytes()
            == (two.transfer_predictions / file.relative_to(one.transfer_predictions)).read_bytes()
        )


@pytest.mark.slow
def test_two_actors_give_the_same_bytes_whatever_lies_around(
    inline, tmp_path, monkeypatch, nothing_left
):
    """Another project's `clients` here, a stale cluster file, an address of a Ray long gone."""
    for package in ("clients", "fedkd"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").write_text("raise RuntimeError('the wrong one')\n")
    stale = tmp_path / "t" / "ray"
    stale.mkdir(parents=True)
    (stale / "ray_current_cluster").write_text("127.0.0.1:9")
    with monkeypatch.context() as here:
        here.chdir(tmp_path)
        here.setenv("RAY_TMPDIR", str(stale.parent))
        here.setenv("RAY_ADDRESS", "127.0.0.1:9")
        folder = run_scenario(on_ray(tmp_path / "runs")).seeds[0]
    same(inline, folder)


@pytest.mark.slow
def test_one_actor_gives_the_same_bytes(inline, tmp_path, nothing_left):
    same(inline, run_scenario(on_ray(tmp_path, actors=1)).seeds[0])


class Mortal(ClientApp):
    """The real app, in a process that dies as for want of memory."""

    def __call__(self, message: Message, context: Context) -> Message:
        if context.node_config["partition-id"] == 2 and message.metadata.message_type != "query":
            os._exit(1)
        return app(message, context)


@pytest.mark.slow
def test_dead_actor_ends_the_run_at_once(tmp_path, nothing_left):
    scenario = on_ray(tmp_path)
    start = time.monotonic()
    with pytest.raises(EngineError, match=r"died.*Try fewer clients"):
        run_scenario(scenario, client_app=Mortal())
    assert time.monotonic() - start < scenario.run.timeout
    assert not RunDirectory(scenario.folder(0)).done


@pytest.mark.slow
def test_nothing_outlives_an_interrupted_run(tmp_path):
    data = {
        "source": "generated:moods",
        "domain_column": "domain",
        "transfer": {"max_samples": 1000},
    }
    scenario = on_ray(tmp_path / "runs", data=data)
    file = tmp_path / "scenario.toml"
    write_scenario(file, scenario)
    command = [sys.executable, "-c", COMMAND, "run", str(file), "--backend", "ray"]
    with subprocess.Popen(
        command, cwd=tmp_path, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as run:
        family = wait_for_actors(run)
        os.killpg(run.pid, signal.SIGINT)
        _, errors = run.communicate(timeout=60)
    _, left = psutil.wait_procs(family, timeout=10)
    assert of_ray(left) == []
    assert run.returncode == 130
    assert "Traceback" not in errors


def wait_for_actors(run: subprocess.Popen[str]) -> list[psutil.Process]:
    parent = psutil.Process(run.pid)
    end = time.monotonic() + 240  # on a slow machine beside other tests
    while time.monotonic() < end and run.poll() is None:
        family = parent.children(recursive=True)
        if any("ClientAppActor" in name for name in of_ray(family)):
            return family
        time.sleep(0.1)
    raise AssertionError(f"no actor came up: {run.stderr.read() if run.stderr else ''}")


@pytest.mark.slow
def test_address_that_does_not_answer(tmp_path, monkeypatch, nothing_left):
    monkeypatch.setattr(ray_cluster, "CLUSTER_TIMEOUT", 1.0)
    with socket.create_server(("127.0.0.1", 0)) as mute:
        address = f"127.0.0.1:{mute.getsockname()[1]}"
        with pytest.raises(EngineError, match="be a Ray cluster"):
            run_scenario(at(tmp_path, address))
    with pytest.raises(EngineError, match=r"answer .*ray start"):
        run_scenario(at(tmp_path, address))
    with pytest.raises(EngineError, match="host:port"):
        run_scenario(at(tmp_path, "ray://head"))


def at(out: Path, address: str) -> Scenario:
    return small(
        out, run={"output_dir": str(out), "backend": "ray", "resources": {"address": address}}
    )

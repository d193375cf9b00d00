"""A private Ray instance: equivalence with the inline backend, failures and cleanup."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from fedkd._utils.files import read_json
from fedkd.app.engines import ray_cluster
from fedkd.app.engines.machine import detect_resources
from fedkd.app.run.runner import open_engine, run_scenario
from fedkd.app.scenario.config import Scenario
from fedkd.errors import EngineError
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import Task, run_tasks
from tests.algorithms.anchored.skewed_federation import held_out_losses, kept_round, step_dir
from tests.app.prepare.scenarios import BRIEF, hospitals
from tests.callbacks import History
from tests.end_to_end.small import COMMAND, brief, same_result, small, write_scenario
from tests.errors import raises

# A worker keeps its script's name if it cannot set its title, which depends on the environment.
RAY_PROCESS_NAMES = ("raylet", "gcs_server", "ray::", "default_worker.py")


def ray_scenario(out: Path, **changes: object) -> Scenario:
    resources = {"address": "local", "num_cpus": detect_resources().cores}  # one worker
    run = {"output_dir": str(out), "chunk_size": 500, "backend": "ray", "resources": resources}
    return brief(out, run=run, **changes)


def ray_processes(processes: list[psutil.Process]) -> list[str]:
    found = []
    for process in processes:
        try:
            arguments = process.cmdline()
        except psutil.Error:
            continue
        found += [
            argument
            for argument in arguments[:3]
            if any(name in argument for name in RAY_PROCESS_NAMES)
        ]
    return found


def children() -> list[psutil.Process]:
    return psutil.Process().children(recursive=True)


def environment_snapshot() -> dict[str, str]:
    return {key: value for key, value in os.environ.items() if key != "PYTEST_CURRENT_TEST"}


@pytest.fixture
def no_leaks(monkeypatch):
    """Assert that a test leaks no Ray process, temporary directory or environment variable."""
    with tempfile.TemporaryDirectory(prefix="r") as temp_dir:  # Other tests may start Ray too.
        monkeypatch.setattr(tempfile, "tempdir", temp_dir)
        environment = environment_snapshot()
        yield
        assert ray_processes(children()) == []
        assert list(Path(temp_dir).glob("fedkd-ray-*")) == []
        assert environment_snapshot() == environment


@pytest.fixture(scope="module")
def inline(tmp_path_factory) -> RunDirectory:
    out = tmp_path_factory.mktemp("inline")
    return run_scenario(brief(out)).seeds[0]


def assert_same_run(expected: RunDirectory, actual: RunDirectory) -> None:
    assert expected.root.name == actual.root.name
    assert expected.root.parent.name == actual.root.parent.name, (
        "the backend changed the config hash"
    )
    first, second = read_json(expected.result), read_json(actual.result)
    for key in ("hashes", "methods", "baselines"):
        assert first[key] == second[key]
    assert held_out_losses(actual) == held_out_losses(expected) and kept_round(actual) > 0
    sent = [{p: count["up"] for p, count in r["bytes"].items()} for r in (first, second)]
    assert sent[0] == sent[1]
    files = sorted(step_dir(expected, 1).rglob("*.npy"))
    assert files
    for file in files:
        assert file.read_bytes() == (actual.root / file.relative_to(expected.root)).read_bytes()


@pytest.mark.slow
def test_ray_matches_inline_backend_despite_shadowing_packages_and_stale_ray_address(
    inline, tmp_path, monkeypatch, no_leaks
):
    """The same instance then runs and updates a table, times out a task and gives up on one."""
    elsewhere = {"run.output_dir": str(tmp_path / "inline")}  # Otherwise, Ray would only resume.
    table = run_scenario(hospitals(tmp_path, **BRIEF, **elsewhere)).seeds[0]
    update = {"run.parent": str(table.root)}
    child = run_scenario(hospitals(tmp_path, **BRIEF, **elsewhere, **update)).seeds[0]
    for package in ("clients", "fedkd"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").write_text("raise RuntimeError('the wrong one')\n")
    stale = tmp_path / "t" / "ray"
    stale.mkdir(parents=True)
    (stale / "ray_current_cluster").write_text("127.0.0.1:9")
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path)
        patch.setenv("RAY_TMPDIR", str(stale.parent))
        patch.setenv("RAY_ADDRESS", "127.0.0.1:9")
        scenario = ray_scenario(Path("runs"))
        with open_engine(scenario):
            history = History()
            assert_same_run(inline, run_scenario(scenario, callbacks=[history]).seeds[0])
            assert history.losses() == held_out_losses(inline)
            on_ray = hospitals(tmp_path, **BRIEF, run=scenario.run.model_dump(exclude_unset=True))
            assert same_result(table, run_scenario(on_ray).seeds[0])
            run = scenario.run.model_dump(exclude_unset=True) | {"parent": str(table.root)}
            assert same_result(child, run_scenario(hospitals(tmp_path, **BRIEF, run=run)).seeds[0])
            assert list(run_tasks([Task(time.sleep, (600,), timeout=0.5)])) == [None]
            with raises(EngineError, code="worker_died", key="run.resources.student.memory_gb"):
                list(run_tasks([Task(os._exit, (1,))]))


@pytest.mark.slow
def test_interrupt_terminates_all_ray_processes(tmp_path):
    data = {
        "source": "generated:moods",
        "domain_column": "domain",
        "transfer": {"from": "train", "max_samples": 1000, "num_augmented": 0},
    }
    scenario = ray_scenario(tmp_path / "runs", data=data)
    file = tmp_path / "scenario.toml"
    write_scenario(file, scenario)
    command = [sys.executable, "-c", COMMAND, "run", str(file), "--backend", "ray"]
    with subprocess.Popen(
        command, cwd=tmp_path, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as run:
        processes = wait_for_task(run, tmp_path / "runs")
        os.killpg(run.pid, signal.SIGINT)
        _, errors = run.communicate(timeout=60)
    _, alive = psutil.wait_procs(processes, timeout=10)
    assert ray_processes(alive) == []
    assert run.returncode == 130
    assert "Traceback" not in errors


def wait_for_task(run: subprocess.Popen[str], out: Path) -> list[psutil.Process]:
    """Return the run's processes once a client has written to its ledger from a Ray task."""
    parent = psutil.Process(run.pid)
    deadline = time.monotonic() + 240  # Ray starts slowly on a loaded machine.
    while time.monotonic() < deadline and run.poll() is None:
        if any(file.stat().st_size for file in out.glob("*/*/0/clients/*/ledger.jsonl")):
            processes = parent.children(recursive=True)
            assert ray_processes(processes)
            return processes
        time.sleep(0.1)
    raise AssertionError(f"no task started: {run.stderr.read() if run.stderr else ''}")


@pytest.mark.slow
def test_unusable_cluster_address_raises_engine_error(tmp_path, monkeypatch, no_leaks):
    monkeypatch.setattr(ray_cluster, "CONNECT_TIMEOUT", 1.0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        with raises(EngineError, code="not_ray"):
            run_scenario(cluster_scenario(tmp_path, address))
    with raises(EngineError, code="unreachable"):
        run_scenario(cluster_scenario(tmp_path, address))
    with raises(EngineError, code="invalid_address"):
        run_scenario(cluster_scenario(tmp_path, "ray://head"))


@pytest.mark.parametrize("kind", [Exception, RuntimeError, TimeoutError])
def test_local_instance_that_does_not_start_raises_engine_error(kind, monkeypatch):
    monkeypatch.setattr(ray_cluster.ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray_cluster.ray, "shutdown", Mock())
    monkeypatch.setattr(ray_cluster.ray, "init", Mock(side_effect=kind("Timed out.\nA log")))
    error = raises(EngineError, code="ray_not_started", value="Timed out")
    with error, ray_cluster.connect("local"):
        pass


def cluster_scenario(out: Path, address: str) -> Scenario:
    return small(
        out, run={"output_dir": str(out), "backend": "ray", "resources": {"address": address}}
    )

"""End-to-end and security tests of a loopback deployment with four clients.

The tests share one deployment and must run in order.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
import tomli_w
from flwr.app import Context, RecordDict
from flwr.cli.build import build_fab_from_files

from fedkd._flower.control import connect_control
from fedkd._utils.files import read_json, read_jsonl, read_rows, write_json
from fedkd._utils.processes import terminate_tree, wait_for_exit
from fedkd.cli.app import app as command_line
from fedkd.deploy import lifecycle
from fedkd.deploy.certificates import make_node_key
from fedkd.deploy.daemon import script_environment
from fedkd.deploy.init import init_deployment
from fedkd.deploy.settings import installed_code_version, with_default_output
from fedkd.deploy.submit import run_remote
from fedkd.deploy.worker import run_server_app
from fedkd.errors import DeployError
from fedkd.privacy.ledger import comparable_fields
from fedkd.privacy.ledger_comparison import check_signatures
from fedkd.run_directory import RunDirectory, run_name
from tests.errors import events, raises
from tests.system.deployment import (
    CLIENTS,
    Deployment,
    deployed,
    free_ports,
    processes_of,
)
from tests.system.small import COMMAND, MIXED_TEACHERS, small, write_scenario, write_server_csv

pytestmark = pytest.mark.slow
REFUSED_SECONDS = 15
REFUSED = "flwr.supercore.run.RunNotRunningException"  # Flower raises this on HTTP 403.

assert command_line.registered_groups, "the CLI must include `fedkd deploy`"


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    base = tmp_path_factory.mktemp("remote")
    run = {"output_dir": str(base / "runs"), "chunk_size": 4096}
    server = {"source": str(write_server_csv(base / "own.csv"))}
    scenario = small(base / "runs", teacher=MIXED_TEACHERS, server=server, run=run)
    with deployed(base, scenario) as running:
        yield running


@pytest.fixture(scope="module")
def remote(deployment: Deployment) -> RunDirectory:
    (submitted,) = run_remote(
        deployment.scenario, deployment.address, deployment.ca, deployment.token
    )
    return RunDirectory(deployment.server / submitted)


def test_deployed_predictions_and_student_weights_match_inline(
    deployment: Deployment, remote: RunDirectory
) -> None:
    inline = deployment.inline
    assert remote.done
    assert read_json(remote.result)["hashes"] == read_json(inline.result)["hashes"]
    paths = sorted(
        p.relative_to(inline.transfer_predictions)
        for p in inline.transfer_predictions.glob("*/*.npy")
    )
    assert {path.parent.name for path in paths} == {*CLIENTS, "server"}
    for path in paths:
        assert (remote.transfer_predictions / path).read_bytes() == (
            inline.transfer_predictions / path
        ).read_bytes()
    weights = list(inline.students.glob("*/*.safetensors"))
    assert weights
    for file in weights:
        copy = remote.students / file.relative_to(inline.students)
        assert copy.read_bytes() == file.read_bytes()


def test_labeled_server_data_does_not_reach_clients(
    deployment: Deployment, remote: RunDirectory
) -> None:
    assert len(read_rows(remote.server / "train.jsonl")["text"]) == 225
    for name in CLIENTS:
        files = [file for file in deployment.client(name).rglob("*") if file.is_file()]
        assert not [file for file in files if b" indeed" in file.read_bytes()]


def test_signed_ledgers_match_and_server_has_no_private_data(
    deployment: Deployment, remote: RunDirectory
) -> None:
    client_entries = []
    for name in CLIENTS:
        client_entries += list(
            map(comparable_fields, read_jsonl(deployment.client(name) / "state/ledger.jsonl"))
        )

    def request(entry: dict[str, str]) -> str:
        return entry["request"]

    server = map(comparable_fields, remote.records("ledger"))
    assert sorted(server, key=request) == sorted(client_entries, key=request)
    keys = deployment.server / "nodes"
    assert check_signatures(remote.root / "ledger.jsonl", keys) == (len(client_entries), 0)
    for name in CLIENTS:
        assert check_signatures(deployment.client(name) / "state/ledger.jsonl", keys)[1] == 0
    assert not list(deployment.server.rglob("private.jsonl"))
    assert not (remote.root / "clients").exists()


def test_run_outputs_have_owner_only_permissions(
    deployment: Deployment, remote: RunDirectory
) -> None:
    written = [
        file
        for folder in deployment.folders
        for subdir in ("state", "work")
        for file in (folder / subdir).rglob("*")
        if file.is_file()
    ]
    assert remote.result in written
    assert not [file for file in written if file.stat().st_mode & 0o077]


def rejection_text(config: dict[str, str | int], **fields: str | None) -> str:
    """Reproduce the server's error for a run locally, since only its text reaches the submitter."""
    with raises(DeployError, **fields) as caught:
        run_server_app(installed_code_version(), None, Context(1, 1, {}, RecordDict(), config))
    return str(caught.value)


def test_scenario_not_set_up_on_the_deployed_server_fails_without_traceback(
    deployment: Deployment, remote: RunDirectory
) -> None:
    other = deployment.scenario.model_copy(update={"name": "other"})
    notes: list[str] = []
    folder = with_default_output(other).folder(0).as_posix()
    config = {"seed": 0, "run-folder": folder, "code": installed_code_version()}
    with raises(
        DeployError, code="run_failed", mentions=rejection_text(config, code="not_prepared")
    ):
        run_remote(other, deployment.address, deployment.ca, deployment.token, log=notes.append)
    assert not [note for note in notes if "Traceback" in note]


def submit_and_wait(deployment: Deployment, bundle: bytes, config: dict[str, str | int]) -> str:
    """Submit a run and return its log followed by its final status."""
    with connect_control(deployment.address, deployment.ca, deployment.token) as control:
        run = control.submit(bundle, config)
        return "".join(control.stream_logs(run)) + control.status(run)


def test_code_in_submitted_bundle_is_never_executed(
    deployment: Deployment, remote: RunDirectory, tmp_path: Path
) -> None:
    app = Path(__file__).with_name("thief.py").read_text()
    app = app.replace("@ROOT@", str(deployment.root.parent)).replace("@OUTPUT@", str(tmp_path))
    exec(compile(app, "thief", "exec"), {})  # Positive control: the attack works if executed.
    stolen = list(tmp_path.iterdir())
    names = {file.name.rpartition("-")[2] for file in stolen}
    assert names >= {"node.key", "server.key", "private.jsonl"}
    for file in stolen:
        file.unlink()
    base = {
        "seed": 0,
        "run-folder": remote.root.relative_to(deployment.server / "work").as_posix(),
    }
    settings = {
        "publisher": "thief",
        "fab-include": ["thief.py"],
        "config": dict.fromkeys(base, ""),
    }
    settings["config"] |= {"code": "", "seed": 0}
    settings["components"] = {"serverapp": "thief:server", "clientapp": "thief:app"}
    project = {"name": "thief", "version": "1.0.0", "license": "MIT", "dependencies": []}
    toml = tomli_w.dumps({"project": project, "tool": {"flwr": {"app": settings}}})
    bundle = build_fab_from_files({"pyproject.toml": toml.encode(), "thief.py": app.encode()})[0]
    valid = base | {"code": installed_code_version()}
    for config, fields in (
        (base, {"code": "version_mismatch"}),
        (base | {"code": "0.0.1+0123456789ab"}, {"code": "version_mismatch"}),
        (valid | {"run-folder": "../state"}, {"key": "run-folder", "code": None}),
    ):
        output = submit_and_wait(deployment, bundle, config)
        assert rejection_text(config, **fields) in output and output.endswith("finished:failed")
    # The installed ServerApp runs instead of the bundle and finds the run already complete.
    assert submit_and_wait(deployment, bundle, valid).endswith("finished:completed")
    assert not list(tmp_path.iterdir())


def run_unauthorized_nodes(deployment: Deployment, *arguments: tuple[str, ...]) -> list[str]:
    """Start one stock SuperNode per argument list and return their logs.

    Flower retries failed connections indefinitely, so the nodes are terminated shortly after the
    server rejects the last one.
    """
    environment = script_environment() | {
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "FLWR_HOME": str(deployment.root / "unknown"),
    }
    command = ["flower-supernode", "--superlink", deployment.address]
    processes = [
        subprocess.Popen(
            [*command, "--port", str(port), *extra],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for port, extra in zip(free_ports(len(arguments)), arguments, strict=True)
    ]
    alive = [psutil.Process(node.pid) for node in processes]
    assert processes[-1].stdout is not None
    lines = []
    for line in processes[-1].stdout:
        lines.append(line)
        if line.startswith(REFUSED):
            break
    alive = wait_for_exit(alive, REFUSED_SECONDS)
    for process in alive:
        terminate_tree(process)
    others = [node.communicate(timeout=REFUSED_SECONDS)[0] for node in processes[:-1]]
    return [*others, "".join(lines)]


def nodes_online(deployment: Deployment) -> int:
    with connect_control(deployment.address, deployment.ca, deployment.token) as control:
        nodes = control.nodes()
    return sum(node.status == "online" for node in nodes)


def test_unauthenticated_supernodes_cannot_connect(deployment: Deployment, tmp_path: Path) -> None:
    """Cover plain HTTP, a wrong CA, a missing node key and an unregistered node key."""
    make_node_key(tmp_path / "unknown.key", "unknown")
    other = tmp_path / "other"
    init_deployment(other, CLIENTS, "localhost", 1, deployment.server / "scenario.toml")
    wrong_ca = str(other / "authority" / "ca.crt")
    trust = ("--root-certificates", str(deployment.ca))
    key = "--auth-supernode-private-key"
    output = run_unauthorized_nodes(
        deployment,
        ("--insecure",),
        ("--root-certificates", wrong_ca, key, str(deployment.client("food") / "node.key")),
        trust,
        (*trust, key, str(tmp_path / "unknown.key")),
    )
    assert all("Starting Flower SuperNode" in log for log in output)
    assert not any("SuperNode ID" in log for log in output)
    assert REFUSED in output[-1]
    assert nodes_online(deployment) == len(CLIENTS)


def test_unregistered_key_and_wrong_ca_raise_deploy_error(
    deployment: Deployment, tmp_path: Path
) -> None:
    unknown = tmp_path / "unknown"
    shutil.copytree(deployment.client("food"), unknown, ignore=shutil.ignore_patterns("state"))
    (unknown / "node.key").unlink()
    make_node_key(unknown / "node.key", "unknown")
    with raises(DeployError, code="daemon_exited"):
        lifecycle.up(unknown, lambda line: None)
    other = tmp_path / "other"
    init_deployment(other, CLIENTS, "localhost", 1, deployment.server / "scenario.toml")
    shutil.copyfile(other / "authority" / "ca.crt", unknown / "ca.crt")
    with raises(DeployError, code="wrong_ca"):
        lifecycle.up(unknown, lambda line: None)
    with raises(DeployError, code="wrong_ca"):
        run_remote(deployment.scenario, deployment.address, unknown / "ca.crt", deployment.token)
    assert not processes_of(unknown)


def test_interrupting_cli_stops_remote_run(deployment: Deployment, remote: RunDirectory) -> None:
    scenario = deployment.scenario.model_copy(update={"seeds": (0,)})
    file = write_scenario(deployment.root / "again.toml", scenario)
    for name in ("DONE", "round.json"):
        (remote.root / name).rename(remote.root / f"was-{name}")
    command = [sys.executable, "-c", COMMAND, "run", str(file)]
    command += ["--backend", "remote", "--server", deployment.address, "--ca", str(deployment.ca)]
    command += ["--token", str(deployment.token)]
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, bufsize=1
    )
    assert process.stdout is not None
    # The command prints the run ID, a random 64-bit integer, after submitting the run.
    matches = (re.search(r"\b\d{13,20}\b", line) for line in process.stdout)
    run = next(int(match[0]) for match in matches if match)
    with connect_control(deployment.address, deployment.ca, deployment.token) as control:
        while control.status(run) in ("pending", "starting"):
            pass
        processes = psutil.Process(process.pid).children(recursive=True)
        process.send_signal(signal.SIGINT)
        output = process.communicate(timeout=60)[0]
        assert process.returncode not in (0, None)
        assert "Traceback" not in output
        assert control.status(run) == "finished:stopped"
    (remote.root / "was-DONE").rename(remote.root / "DONE")
    assert not wait_for_exit(processes, 10)


def test_client_impersonation_is_detected_by_signature(
    deployment: Deployment, remote: RunDirectory
) -> None:
    for name in ("DONE", "round.json"):
        (remote.root / name).unlink(missing_ok=True)
    config = deployment.client("food") / "state" / run_name(remote.root) / "client.json"
    original = config.read_bytes()
    write_json(config, read_json(config) | {"name": "travel"})
    with raises(DeployError, code="run_failed"):
        run_remote(deployment.scenario, deployment.address, deployment.ca, deployment.token)
    config.write_bytes(original)
    failures = events(remote, error="ReleaseError", key="signer")
    assert failures and all("food" in failure["reason"] for failure in failures)
    identified = [event["client"] for event in remote.records("wire") if "alias" in event]
    assert sorted(identified[-3:]) == ["music+sport", "travel", "work"]


def test_client_with_revoked_key_cannot_reconnect(deployment: Deployment) -> None:
    lifecycle.down(deployment.client("food"), print)
    (deployment.server / "nodes" / "food.pub").unlink()
    lifecycle.up(deployment.server, print)
    with connect_control(deployment.address, deployment.ca, deployment.token) as control:
        assert len(control.nodes()) == len(CLIENTS) - 1
    with raises(DeployError, code="daemon_exited"):
        lifecycle.up(deployment.client("food"), print)
    assert nodes_online(deployment) == len(CLIENTS) - 1
    assert not processes_of(deployment.client("food"))


def test_deploy_down_stops_all_processes_and_releases_port(deployment: Deployment) -> None:
    """This test must run last because it shuts down the shared deployment."""
    assert len(processes_of(deployment.root)) >= len(CLIENTS)
    for folder in deployment.folders:
        lifecycle.down(folder, print)
    assert not processes_of(deployment.root)
    port = int(deployment.address.rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)):
        pass
    assert not lifecycle.status(deployment.server, print)
    assert os.path.lexists(deployment.server / "state" / "superlink.db")

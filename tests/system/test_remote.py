"""A server and four nodes over TLS, with node keys, on loopback: the bytes of the inline engine."""

from __future__ import annotations

import os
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
from flwr.cli.build import build_fab_from_files

from fedkd._flower.control import connect_control
from fedkd._utils.files import read_json, read_jsonl, read_rows, write_json
from fedkd._utils.processes import terminate_tree, wait_for_exit
from fedkd.cli.app import app as command_line
from fedkd.deploy import lifecycle
from fedkd.deploy.certificates import make_node_key
from fedkd.deploy.daemon import script_environment
from fedkd.deploy.init import init_deployment
from fedkd.deploy.settings import installed_code_version
from fedkd.deploy.submit import run_remote
from fedkd.errors import DeployError
from fedkd.privacy.ledger import comparable_fields
from fedkd.privacy.ledger_comparison import check_signatures
from fedkd.run_directory import RunDirectory, run_name
from tests.system.deployment import (
    CLIENTS,
    Deployment,
    deployed,
    free_ports,
    processes_of,
)
from tests.system.small import COMMAND, UNLIKE_TEACHERS, own_rows, small, write_scenario

pytestmark = pytest.mark.slow
REFUSED_SECONDS = 15
REFUSED = "flwr.supercore.run.RunNotRunningException"  # what Flower makes of a 403

assert command_line.registered_groups, "fedkd deploy is a part of the command"


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    base = tmp_path_factory.mktemp("remote")
    run = {"output_dir": str(base / "runs"), "chunk_size": 4096}
    server = {"source": str(own_rows(base / "own.csv"))}
    scenario = small(base / "runs", teacher=UNLIKE_TEACHERS, server=server, run=run)
    with deployed(base, scenario) as here:
        yield here


@pytest.fixture(scope="module")
def remote(deployment: Deployment) -> RunDirectory:
    (done,) = run_remote(deployment.scenario, deployment.address, deployment.ca, deployment.token)
    return RunDirectory(deployment.server / Path(done.folder))


def test_same_intake_bytes_and_same_students_as_inline(
    deployment: Deployment, remote: RunDirectory
) -> None:
    inline = deployment.inline
    assert remote.done
    assert read_json(remote.result)["hashes"] == read_json(inline.result)["hashes"]
    answers = sorted(
        p.relative_to(inline.transfer_predictions)
        for p in inline.transfer_predictions.glob("*/*.npy")
    )
    assert {answer.parent.name for answer in answers} == {*CLIENTS, "server"}
    for answer in answers:
        assert (remote.transfer_predictions / answer).read_bytes() == (
            inline.transfer_predictions / answer
        ).read_bytes()
    weights = list(inline.students.glob("*/*.safetensors"))
    assert weights
    for file in weights:
        copy = remote.students / file.relative_to(inline.students)
        assert copy.read_bytes() == file.read_bytes()


def test_the_servers_labeled_rows_lie_in_its_own_folder(
    deployment: Deployment, remote: RunDirectory
) -> None:
    assert len(read_rows(remote.server / "train.jsonl")["text"]) == 225
    for name in CLIENTS:
        files = [file for file in deployment.client(name).rglob("*") if file.is_file()]
        assert not [file for file in files if b" indeed" in file.read_bytes()]


def test_ledgers_agree_and_private_rows_stay(deployment: Deployment, remote: RunDirectory) -> None:
    own = []
    for name in CLIENTS:
        own += list(
            map(comparable_fields, read_jsonl(deployment.client(name) / "state/ledger.jsonl"))
        )

    def request(entry: dict[str, str]) -> str:
        return entry["request"]

    server = map(comparable_fields, remote.records("ledger"))
    assert sorted(server, key=request) == sorted(own, key=request)
    keys = deployment.server / "nodes"
    assert check_signatures(remote.root / "ledger.jsonl", keys) == (len(own), 0)
    for name in CLIENTS:
        assert check_signatures(deployment.client(name) / "state/ledger.jsonl", keys)[1] == 0
    assert not list(deployment.server.rglob("private.jsonl"))
    assert not (remote.root / "clients").exists()


def test_what_runs_write_is_for_the_operator_s_account_alone(
    deployment: Deployment, remote: RunDirectory
) -> None:
    written = [
        file
        for folder in deployment.folders
        for place in ("state", "work")
        for file in (folder / place).rglob("*")
        if file.is_file()
    ]
    assert remote.result in written
    assert not [file for file in written if file.stat().st_mode & 0o077]


def test_configuration_that_nobody_agreed_to_fails_in_words(
    deployment: Deployment, remote: RunDirectory
) -> None:
    other = deployment.scenario.model_copy(update={"name": "other"})
    notes: list[str] = []
    with pytest.raises(DeployError, match=r"not prepared.*runs/other/"):
        run_remote(other, deployment.address, deployment.ca, deployment.token, log=notes.append)
    assert not [note for note in notes if "Traceback" in note]


def outcome(deployment: Deployment, bundle: bytes, config: dict[str, str | int]) -> str:
    """Submit a run and return what it printed, with its status at the end."""
    with connect_control(deployment.address, deployment.ca, deployment.token) as control:
        run = control.submit(bundle, config)
        return "".join(control.stream_logs(run)) + control.status(run)


def test_code_that_a_run_brings_is_never_carried_out(
    deployment: Deployment, remote: RunDirectory, tmp_path: Path
) -> None:
    """An app that steals gets nothing from any client or the server, however it is sent."""
    app = Path(__file__).with_name("thief.py").read_text()
    app = app.replace("@ROOT@", str(deployment.root.parent)).replace("@LOOT@", str(tmp_path))
    exec(compile(app, "thief", "exec"), {})  # the thief is able
    stolen = list(tmp_path.iterdir())
    names = {file.name.rpartition("-")[2] for file in stolen}
    assert names >= {"node.key", "server.key", "private.jsonl"}
    for file in stolen:
        file.unlink()
    honest = {
        "seed": 0,
        "run-folder": remote.root.relative_to(deployment.server / "work").as_posix(),
    }
    settings = {
        "publisher": "thief",
        "fab-include": ["thief.py"],
        "config": dict.fromkeys(honest, ""),
    }
    settings["config"] |= {"code": "", "seed": 0}
    settings["components"] = {"serverapp": "thief:server", "clientapp": "thief:app"}
    project = {"name": "thief", "version": "1.0.0", "license": "MIT", "dependencies": []}
    toml = tomli_w.dumps({"project": project, "tool": {"flwr": {"app": settings}}})
    bundle = build_fab_from_files({"pyproject.toml": toml.encode(), "thief.py": app.encode()})[0]
    ours = installed_code_version()
    for config, told in (
        (honest, "the same release of fedkd on every machine"),
        (honest | {"code": "0.0.1+0123456789ab"}, "the same release of fedkd on every machine"),
        (honest | {"code": ours, "run-folder": "../state"}, "lie in runs/"),
        (honest | {"code": ours}, "finished:completed"),  # by the installed code, which is done
    ):
        assert told in outcome(deployment, bundle, config)
    assert not list(tmp_path.iterdir())


def strangers(deployment: Deployment, *arguments: tuple[str, ...]) -> list[str]:
    """Start bare SuperNodes that must not get in; return what each says until it gives up.

    Flower tries for ever where there is no connection, so those are given a while and ended then;
    the last one must be refused, however busy the machine is.
    """
    environment = script_environment() | {
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "FLWR_HOME": str(deployment.root / "stranger"),
    }
    command = ["flower-supernode", "--superlink", deployment.address]
    started = [
        subprocess.Popen(
            [*command, "--port", str(port), *more],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        for port, more in zip(free_ports(len(arguments)), arguments, strict=True)
    ]
    alive = [psutil.Process(one.pid) for one in started]
    assert started[-1].stdout is not None
    said = []
    for line in started[-1].stdout:
        said.append(line)
        if line.startswith(REFUSED):
            break
    alive = wait_for_exit(alive, REFUSED_SECONDS)
    for process in alive:
        terminate_tree(process)
    others = [one.communicate(timeout=REFUSED_SECONDS)[0] for one in started[:-1]]
    return [*others, "".join(said)]


def nodes_online(deployment: Deployment) -> int:
    with connect_control(deployment.address, deployment.ca, deployment.token) as control:
        nodes = control.nodes()
    return sum(node.status == "online" for node in nodes)


def test_strangers_are_refused(deployment: Deployment, tmp_path: Path) -> None:
    """A node without a certificate, one that trusts another authority, an unknown key, no key."""
    make_node_key(tmp_path / "unknown.key", "unknown")
    other = tmp_path / "other"
    init_deployment(other, CLIENTS, "localhost", 1, deployment.server / "scenario.toml")
    wrong_ca = str(other / "authority" / "ca.crt")
    trust = ("--root-certificates", str(deployment.ca))
    key = "--auth-supernode-private-key"
    told = strangers(
        deployment,
        ("--insecure",),
        ("--root-certificates", wrong_ca, key, str(deployment.client("food") / "node.key")),
        trust,
        (*trust, key, str(tmp_path / "unknown.key")),
    )
    assert all("Starting Flower SuperNode" in words for words in told)
    assert not any("SuperNode ID" in words for words in told)
    assert REFUSED in told[-1]
    assert nodes_online(deployment) == len(CLIENTS)


def test_wrong_authority_and_unknown_key_are_told(deployment: Deployment, tmp_path: Path) -> None:
    stranger = tmp_path / "stranger"
    shutil.copytree(deployment.client("food"), stranger, ignore=shutil.ignore_patterns("state"))
    (stranger / "node.key").unlink()
    make_node_key(stranger / "node.key", "stranger")
    with pytest.raises(DeployError, match="Expected the server to accept node 'food'"):
        lifecycle.up(stranger, lambda line: None)
    other = tmp_path / "other"
    init_deployment(other, CLIENTS, "localhost", 1, deployment.server / "scenario.toml")
    shutil.copyfile(other / "authority" / "ca.crt", stranger / "ca.crt")
    with pytest.raises(DeployError, match="signed by this authority"):
        lifecycle.up(stranger, lambda line: None)
    with pytest.raises(DeployError, match="signed by this authority"):
        run_remote(deployment.scenario, deployment.address, stranger / "ca.crt", deployment.token)
    assert not processes_of(stranger)


def test_interrupted_command_stops_its_run(deployment: Deployment, remote: RunDirectory) -> None:
    scenario = deployment.scenario.model_copy(update={"seeds": (0,)})
    file = write_scenario(deployment.root / "again.toml", scenario)
    for name in ("DONE", "round.json"):
        (remote.root / name).rename(remote.root / f"was-{name}")
    command = [sys.executable, "-c", COMMAND, "run", str(file)]
    command += ["--backend", "remote", "--server", deployment.address, "--ca", str(deployment.ca)]
    command += ["--token", str(deployment.token)]
    began = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, bufsize=1
    )
    assert began.stdout is not None
    run = next(int(line.split()[3]) for line in began.stdout if line.startswith("seed 0: run "))
    with connect_control(deployment.address, deployment.ca, deployment.token) as control:
        while control.status(run) in ("pending", "starting"):
            pass
        started = psutil.Process(began.pid).children(recursive=True)
        began.send_signal(signal.SIGINT)
        told = began.communicate(timeout=60)[0]
        assert began.returncode not in (0, None)
        assert "Traceback" not in told
        assert control.status(run) == "finished:stopped"
    (remote.root / "was-DONE").rename(remote.root / "DONE")
    assert not wait_for_exit(started, 10)


def test_a_client_that_answers_as_another_is_named(
    deployment: Deployment, remote: RunDirectory
) -> None:
    for name in ("DONE", "round.json"):
        (remote.root / name).unlink(missing_ok=True)
    config = deployment.client("food") / "state" / run_name(remote.root) / "client.json"
    agreed = config.read_bytes()
    write_json(config, read_json(config) | {"name": "travel"})
    with pytest.raises(DeployError, match="signer='food' to be travel"):
        run_remote(deployment.scenario, deployment.address, deployment.ca, deployment.token)
    config.write_bytes(agreed)
    heard = [event["client"] for event in remote.records("wire") if "alias" in event]
    assert sorted(heard[-3:]) == ["music+sport", "travel", "work"]


def test_revoked_key_is_refused(deployment: Deployment) -> None:
    notes: list[str] = []
    lifecycle.down(deployment.client("food"), notes.append)
    (deployment.server / "nodes" / "food.pub").unlink()
    lifecycle.up(deployment.server, notes.append)
    assert any("its key is not in nodes/" in note for note in notes)
    with pytest.raises(DeployError, match="Expected the server to accept node 'food'"):
        lifecycle.up(deployment.client("food"), notes.append)
    assert nodes_online(deployment) == len(CLIENTS) - 1
    assert not processes_of(deployment.client("food"))


def test_down_leaves_no_process_and_no_port(deployment: Deployment) -> None:
    """Comes last: it ends the deployment."""
    notes: list[str] = []
    assert len(processes_of(deployment.root)) >= len(CLIENTS)
    for folder in deployment.folders:
        lifecycle.down(folder, notes.append)
    assert sum("stopped" in note for note in notes) == len(CLIENTS), "one client is down already"
    assert not processes_of(deployment.root)
    port = int(deployment.address.rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)):
        pass
    assert not lifecycle.status(deployment.server, notes.append)
    assert os.path.lexists(deployment.server / "state" / "superlink.db")

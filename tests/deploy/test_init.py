"""The directories, keys, scripts and settings created by `fedkd deploy init`."""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
from pathlib import Path
from typing import Any

import pytest

from fedkd.deploy import lifecycle
from fedkd.deploy.init import init_deployment
from fedkd.deploy.settings import (
    TOKEN_FILE,
    flower_version,
    is_server,
    read_client_settings,
    read_server_settings,
)
from fedkd.errors import DataError, DeployError, ScenarioError
from fedkd.scenario.load import example_scenarios, read_scenario
from tests.deploy.conftest import CLIENTS
from tests.errors import raises
from tests.system.small import small, write_scenario


def files(folder: Path) -> list[Path]:
    return [path for path in sorted(folder.rglob("*")) if path.is_file()]


def test_secrets_are_unique_and_have_owner_only_permissions(deployment_dir: Path) -> None:
    secrets = [path for path in files(deployment_dir) if b"PRIVATE KEY" in path.read_bytes()]
    tokens = [
        path for path in files(deployment_dir) if path.name in ("executor.secret", TOKEN_FILE)
    ]
    names = {path.relative_to(deployment_dir).as_posix() for path in secrets}
    expected = {"authority/ca.key", "server/server.key"}
    assert names == expected | {f"clients/{name}/node.key" for name in CLIENTS}
    assert len(tokens) == 2
    secrets += tokens
    assert {stat.S_IMODE(path.stat().st_mode) for path in secrets} == {0o600}
    assert len({path.read_bytes() for path in secrets}) == len(secrets)


def test_server_and_clients_receive_all_public_keys(deployment_dir: Path) -> None:
    keys = {
        f"{name}.pub": (deployment_dir / "clients" / name / "node.pub").read_bytes()
        for name in CLIENTS
    }
    for folder in ("server/nodes", *(f"clients/{name}/peers" for name in CLIENTS)):
        assert {
            file.name: file.read_bytes() for file in (deployment_dir / folder).iterdir()
        } == keys


def test_generated_files_contain_no_absolute_paths(deployment_dir: Path) -> None:
    for path in files(deployment_dir):
        if path.name == "scenario.toml":
            continue
        text = path.read_text(encoding="utf-8")
        for line in text.splitlines():
            assert str(deployment_dir) not in line
            assert not re.search(r"(?:^|[\s\"'=])/(?:home|root|tmp|work|opt|Users)/", line), path


def test_start_scripts_are_valid_bash_with_secure_options(deployment_dir: Path) -> None:
    scripts = [path for path in files(deployment_dir) if path.suffix == ".sh"]
    assert len(scripts) == 2 * (1 + len(CLIENTS))
    for script in scripts:
        subprocess.run(["bash", "-n", str(script)], check=True)
    server = (deployment_dir / "server" / "superlink.sh").read_text()
    assert "--enable-supernode-auth" in server
    assert "--disable-runtime-dependency-installation" in server
    assert "--insecure" not in server
    assert server.index("cd work") < server.index("exec python3 -P -m fedkd.deploy.superlink")
    for name in CLIENTS:
        node = (deployment_dir / "clients" / name / "supernode.sh").read_text()
        assert "exec fedkd deploy serve" in node and "flower-" not in node
    environment = (deployment_dir / "server" / "environment.sh").read_text()
    for line in ("FLWR_TELEMETRY_ENABLED=0", "FLWR_DISABLE_UPDATE_CHECK=1"):
        assert f"export {line}\n" in environment


def test_restart_delay_lets_server_mark_node_offline(deployment_dir: Path) -> None:
    units = [path for path in files(deployment_dir) if path.suffix == ".service"]
    assert len(units) == 1 + len(CLIENTS)
    for unit in units:
        assert int(re.findall(r"RestartSec=(\d+)", unit.read_text())[0]) >= 70
    for compose in [path for path in files(deployment_dir) if path.name == "compose.yaml"]:
        assert int(re.findall(r"sleep (\d+)", compose.read_text())[0]) >= 70


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_service_units_pass_systemd_verification(deployment_dir: Path, tmp_path: Path) -> None:
    units = [str(unit) for unit in deployment_dir.rglob("*.service")]
    assert len(units) == 1 + len(CLIENTS)
    result = subprocess.run(
        ["systemd-analyze", "verify", "--user", "--man=no", *units],
        env={**os.environ, "XDG_RUNTIME_DIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0 and not result.stderr.strip(), result.stderr


def test_readme_lists_all_commands_and_directories(deployment_dir: Path) -> None:
    text = (deployment_dir / "README.md").read_text()
    for step in (
        "deploy check .",
        "deploy up .",
        "deploy status .",
        "deploy down .",
        "client.toml",
    ):
        assert step in text
    assert "fedkd run scenario.toml --backend remote --server fedkd.example.org:8443" in text
    for folder in ("authority", "server", *(f"clients/{name}" for name in CLIENTS)):
        assert f"`{folder}/`" in text
        assert (deployment_dir / folder).is_dir()


def test_generated_settings_match_init_arguments(deployment_dir: Path) -> None:
    server = read_server_settings(deployment_dir / "server")
    assert (server.host, server.port, server.clients) == ("fedkd.example.org", 8443, CLIENTS)
    for name in CLIENTS:
        client = read_client_settings(deployment_dir / "clients" / name)
        assert (client.name, client.server) == (name, "fedkd.example.org:8443")
        assert client.teacher.epochs == 4
    assert is_server(deployment_dir / "server") and not is_server(
        deployment_dir / "clients" / "food"
    )
    with raises(DeployError, key="folder", value=str(deployment_dir)):
        is_server(deployment_dir)


def test_init_rejects_existing_directory(scenario_file: Path, tmp_path: Path) -> None:
    (tmp_path / "existing").mkdir()
    with raises(DeployError, key="DIR"):
        init_deployment(tmp_path / "existing", CLIENTS, "localhost", 8443, scenario_file)
    assert not list((tmp_path / "existing").iterdir())


@pytest.mark.parametrize(
    ("changes", "key", "value"),
    [
        ({"clients": ()}, "--clients", []),
        ({"clients": ("a", "A", "b", "c")}, "--clients", ["a", "A", "b", "c"]),
        ({"clients": ("a", "../b", "c", "d")}, "--clients", "../b"),
        ({"host": "https://host"}, "--server", "https://host"),
        ({"host": "host; rm"}, "--server", "host; rm"),
        ({"port": 0}, "--port", 0),
    ],
)
def test_init_rejects_invalid_arguments_without_creating_files(
    scenario_file: Path, tmp_path: Path, changes: dict[str, Any], key: str, value: object
) -> None:
    arguments = {"clients": CLIENTS, "host": "localhost", "port": 8443} | changes
    with raises(DeployError, key=key, value=value):
        init_deployment(tmp_path / "new", scenario_file=scenario_file, **arguments)
    assert not list(tmp_path.glob("*new*"))


def test_init_rejects_missing_scenario_and_client_count_mismatch(
    scenario_file: Path, tmp_path: Path
) -> None:
    with raises(ScenarioError, key="scenario"):
        init_deployment(tmp_path / "new", CLIENTS, "localhost", 8443, tmp_path / "none.toml")
    with raises(DataError, key="clients.count", value=4):
        init_deployment(tmp_path / "new", CLIENTS[:3], "localhost", 8443, scenario_file)
    assert not list(tmp_path.glob("*new*"))


@pytest.mark.parametrize(
    ("line", "fields"),
    [
        ("port = 0", {"key": "port"}),
        ("servers = 'x'", {"key": "servers", "code": "unknown_key"}),
        ("name = ", {"code": "invalid_toml"}),
    ],
)
def test_invalid_client_settings_error_identifies_file_and_key(
    line: str, fields: dict[str, str], scenario_file: Path, tmp_path: Path
) -> None:
    init_deployment(tmp_path / "new", CLIENTS, "::1", 8443, scenario_file)
    file = tmp_path / "new" / "clients" / "food" / "client.toml"
    assert read_client_settings(file.parent).server == "[::1]:8443"
    key = line.split(" =", maxsplit=1)[0]
    others = [other for other in file.read_text().splitlines() if not other.startswith(f"{key} =")]
    file.write_text("\n".join([line, *others]))
    with raises(DeployError, mentions="client.toml", **fields):
        read_client_settings(file.parent)


@pytest.mark.parametrize("folder", ["server", "clients/food"])
def test_deploy_up_rejects_flower_version_mismatch_before_starting(
    folder: str, scenario_file: Path, tmp_path: Path
) -> None:
    init_deployment(tmp_path / "new", CLIENTS, "localhost", 8443, scenario_file)
    directory = tmp_path / "new" / folder
    file = directory / ("server.toml" if folder == "server" else "client.toml")
    assert f'flower = "{flower_version()}"' in file.read_text()
    file.write_text(file.read_text().replace(f'flower = "{flower_version()}"', 'flower = "0.9"'))
    with raises(DeployError, key="flower", value="0.9"):
        lifecycle.up(directory, lambda line: None)
    assert not (directory / "state").exists()


def test_server_and_clients_receive_identical_scenario_files(
    deployment_dir: Path, tmp_path: Path
) -> None:
    expected = write_scenario(tmp_path / "s.toml", small(deployment_dir.parent / "runs"))
    for folder in (
        deployment_dir / "server",
        *(deployment_dir / "clients" / name for name in CLIENTS),
    ):
        assert (folder / "scenario.toml").read_bytes() == expected.read_bytes()


def test_init_accepts_example_scenario_name(tmp_path: Path) -> None:
    example = example_scenarios()["quickstart"]
    names = [f"client-{index}" for index in range(read_scenario(example).clients.count)]
    init_deployment(tmp_path / "new", names, "localhost", 8443, Path("quickstart"))
    copy = tmp_path / "new" / "server" / "scenario.toml"
    assert copy.read_bytes() == example.read_bytes()


def test_max_client_samples_rejects_unknown_client(tmp_path):
    file, settings = tmp_path / "server.toml", "host = 'localhost'\nclients = ['food', 'work']\n"
    file.write_text(f"{settings}max_client_samples = {{ food = 500 }}\n")
    assert read_server_settings(tmp_path).max_client_samples == {"food": 500}
    file.write_text(f"{settings}max_client_samples = {{ foot = 500 }}\n")
    with raises(DeployError, key="max_client_samples", value="foot", suggestion="food"):
        read_server_settings(tmp_path)

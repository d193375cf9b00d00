"""Create a deployment: a certificate authority and directories for the server and each client."""

from __future__ import annotations

import json
import re
import secrets
import shutil
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path

import tomli_w
from jinja2 import Environment, PackageLoader, StrictUndefined

from fedkd._utils.files import bundled_path, slugify
from fedkd.deploy.certificates import (
    CA_VALIDITY_DAYS,
    SERVER_VALIDITY_DAYS,
    make_authority,
    make_node_key,
    make_server_certificate,
    write_new_secret,
)
from fedkd.deploy.layout import check_num_clients
from fedkd.deploy.settings import (
    CLIENT_FILE,
    SCENARIO_FILE,
    SERVER_FILE,
    TOKEN_FILE,
    flower_version,
    join_address,
)
from fedkd.errors import DeployError
from fedkd.format_version import write_marker
from fedkd.privacy.policy import POLICY_FILE
from fedkd.protocol.signatures import PEERS_DIR
from fedkd.scenario.client import CLIENT_NAME_PATTERN
from fedkd.scenario.load import parse_scenario, read_scenario, read_values, scenario_path
from fedkd.task import get_task

_PRIVATE_DIR_MODE = 0o700


def init_deployment(
    folder: Path, clients: Sequence[str], host: str, port: int, scenario_file: Path
) -> None:
    """Create the keys, certificates and operator directories of a deployment.

    Args:
        folder: Directory to create. Nothing is left behind on failure.
        clients: Client names.
        host: Host name or IP address at which clients reach the server.
        port: Server port.
        scenario_file: Scenario shared by all participants, or the name of an example.

    Raises:
        FedkdError: If an argument is invalid or the directory already exists.
    """
    _check_arguments(folder, clients, host, port)
    scenario = read_scenario(scenario_file)
    get_task(scenario).check(scenario, deployed=True)
    check_num_clients(scenario, tuple(clients))
    scenario.check_clients(clients)
    overrides = () if scenario.privacy is None else scenario.privacy.override
    if indices := [c for override in overrides for c in override.clients if isinstance(c, int)]:
        raise DeployError(
            "$key contains the indices $value, but deployed clients are identified by name.",
            key="privacy.override.clients",
            value=indices,
            hint="Use the names passed to --clients.",
        )
    staging_dir = folder.with_name(f".{folder.name}.new")
    shutil.rmtree(staging_dir, ignore_errors=True)
    staging_dir.mkdir(parents=True, mode=_PRIVATE_DIR_MODE)
    try:
        _write_all(staging_dir, clients, (host, port), scenario_file)
        staging_dir.rename(folder)
    finally:
        shutil.rmtree(staging_dir, ignore_errors=True)


def _check_arguments(folder: Path, clients: Sequence[str], host: str, port: int) -> None:
    if folder.exists():
        hint = "Choose a new directory. Existing keys are never overwritten."
        raise DeployError("$value already exists.", key="DIR", value=str(folder), hint=hint)
    if not clients or len({name.lower() for name in clients}) != len(clients):
        message = "$key must list distinct names (ignoring case), such as a,b,c, but got $value."
        raise DeployError(message, key="--clients", value=list(clients))
    for name in clients:
        if not re.fullmatch(CLIENT_NAME_PATTERN, name):
            hint = "Use at most 100 letters, digits and the characters -_.+, as in clinic-1."
            raise DeployError("Invalid client name $value.", key="--clients", value=name, hint=hint)
    if not re.fullmatch(r"[A-Za-z0-9._-]+|[0-9A-Fa-f:.]+", host):
        message = "$key must be a host name or an IP address, but got $value."
        raise DeployError(message, key="--server", value=host, hint="Set the port with --port.")
    if not 0 < port < 65536:
        raise DeployError("$key must be from 1 to 65535, but got $value.", key="--port", value=port)


def _write_all(
    root: Path,
    clients: Sequence[str],
    server: tuple[str, int],
    scenario_file: Path,
) -> None:
    scenario = parse_scenario(read_values(scenario_file)[0])  # with its paths as written
    address, task = join_address(*server), get_task(scenario)
    for name in ("authority", "server/nodes", "server/image", "clients"):
        (root / name).mkdir(parents=True, mode=_PRIVATE_DIR_MODE)
    write_new_secret(root / "server" / TOKEN_FILE, secrets.token_urlsafe(32).encode())
    write_new_secret(root / "server" / "executor.secret", secrets.token_hex(32).encode())
    shutil.copyfile(bundled_path("constraints.txt"), root / "constraints.txt")
    authority = make_authority(root / "authority")
    _write_server(root, server, clients)
    make_server_certificate(root / "server", authority, [server[0]])
    shutil.copyfile(root / "server" / "server.crt", root / "authority" / "server.crt")
    for index, name in enumerate(clients):
        directory = root / "clients" / name
        (directory / "image").mkdir(parents=True, mode=_PRIVATE_DIR_MODE)
        public = make_node_key(directory / "node.key", name)
        for key_file in (directory / "node.pub", root / "server" / "nodes" / f"{name}.pub"):
            key_file.write_bytes(public)
        values = task.client_model(scenario, index, name).model_dump(exclude_none=True)
        context: dict[str, object] = {
            "name": name,
            "unit": slugify(name),
            "server": address,
            "flower": flower_version(),
            "task": task.name,
            "model": tomli_w.dumps({task.client_config_key: values}).strip(),
        }
        _render(directory / CLIENT_FILE, "client.toml", context)
        _render(directory / POLICY_FILE, "policy.toml", context)
        _render(directory / "supernode.sh", "supernode.sh", context)
        _render(directory / "README.md", "client_README.md", context)
        _write_units(directory, name, f"client {name}", "supernode.sh", None)
    for name in clients:
        shutil.copytree(root / "server" / "nodes", root / "clients" / name / PEERS_DIR)
    for directory in (root / "server", *(root / "clients" / name for name in clients)):
        write_marker(directory)
        shutil.copyfile(scenario_path(scenario_file), directory / SCENARIO_FILE)
        shutil.copyfile(root / "authority" / "ca.crt", directory / "ca.crt")
        _render(directory / "environment.sh", "environment.sh", {})
    context = {
        "clients": list(clients),
        "address": address,
        "port": server[1],
        "version": metadata.version("fedkd"),
        "task": task.name,
        "server_days": SERVER_VALIDITY_DAYS,
        "authority_days": CA_VALIDITY_DAYS,
    }
    _render(root / "README.md", "README.md", context)


def _write_server(root: Path, server: tuple[str, int], clients: Sequence[str]) -> None:
    directory, (host, port) = root / "server", server
    context = {"host": host, "port": port, "clients": json.dumps(list(clients))}
    context |= {"flower": flower_version()}
    _render(directory / SERVER_FILE, "server.toml", context)
    _render(directory / "superlink.sh", "superlink.sh", context)
    _write_units(directory, "server", "server", "superlink.sh", port)


def _write_units(
    directory: Path, folder: str, title: str, script: str, published: int | None
) -> None:
    unit = slugify(folder)
    context = {"folder": folder, "title": title, "script": script, "published": published}
    context |= {"unit": unit}
    _render(directory / f"fedkd-{unit}.service", "fedkd.service", context)
    _render(directory / "compose.yaml", "compose.yaml", context)


def _render(path: Path, template: str, context: Mapping[str, object]) -> None:
    environment = Environment(
        loader=PackageLoader("fedkd.deploy"),
        undefined=StrictUndefined,
        keep_trailing_newline=True,
        autoescape=False,
    )
    path.write_text(environment.get_template(template).render(context), encoding="utf-8")
    if path.suffix == ".sh":
        path.chmod(0o755)

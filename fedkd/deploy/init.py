"""Making a deployment: the authority, the server's folder and a folder for each client."""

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
from fedkd.deploy.layout import SCENARIO_FILE, check_num_clients
from fedkd.deploy.settings import (
    CLIENT_FILE,
    SERVER_FILE,
    TOKEN_FILE,
    flower_version,
    join_address,
)
from fedkd.errors import DeployError, expected
from fedkd.format_version import write_marker
from fedkd.privacy.policy import POLICY_FILE
from fedkd.protocol.signatures import PEERS_DIR
from fedkd.scenario.client import CLIENT_NAME_PATTERN
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import read_scenario, scenario_path
from fedkd.scenario.privacy import PrivacyOverride
from fedkd.task import get_task

_PRIVATE_FOLDER = 0o700


def init_deployment(
    folder: Path, clients: Sequence[str], host: str, port: int, scenario_file: Path
) -> None:
    """Write a whole deployment into ``folder``, which must not exist yet.

    Args:
        folder: the new folder; nothing of it is left where this fails.
        clients: their names.
        host: name or address by which the clients reach the server.
        port: of the server.
        scenario_file: the scenario that all agree on, or the name of an example.

    Raises:
        FedkdError: one of these cannot be, or the folder exists.
    """
    _check(folder, clients, host, port)
    scenario = read_scenario(scenario_file)
    get_task(scenario).check(scenario, deployed=True)
    check_num_clients(scenario, tuple(clients))
    scenario.check_clients(clients)
    if scenario.privacy is not None:
        _check_named(scenario.privacy.override)
    draft = folder.with_name(f".{folder.name}.new")
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(parents=True, mode=_PRIVATE_FOLDER)
    try:
        _write_all(draft, clients, (host, port), scenario, scenario_file)
        draft.rename(folder)
    except BaseException:
        shutil.rmtree(draft, ignore_errors=True)
        raise


def _check(folder: Path, clients: Sequence[str], host: str, port: int) -> None:
    if folder.exists():
        raise DeployError(
            expected("DIR", str(folder), "not exist yet", "another name; keys are never replaced")
        )
    if not clients or len({name.lower() for name in clients}) != len(clients):
        raise DeployError(expected("--clients", list(clients), "be different names", "a,b,c"))
    for name in clients:
        if not re.fullmatch(CLIENT_NAME_PATTERN, name):
            raise DeployError(
                expected(
                    "--clients",
                    name,
                    "be at most 100 letters, digits and -_.+",
                    "a name such as clinic-1",
                )
            )
    if not re.fullmatch(r"[A-Za-z0-9._-]+|[0-9A-Fa-f:.]+", host):
        raise DeployError(
            expected("--server", host, "be a host name or an address", "fedkd.example.org; --port")
        )
    if not 0 < port < 65536:
        raise DeployError(expected("--port", port, "lie in 1..65535", "8443"))


def _check_named(overrides: Sequence[PrivacyOverride]) -> None:
    """Raise :class:`DeployError` for a policy by number: a client on its own knows only its name."""
    numbers = [client for one in overrides for client in one.clients if isinstance(client, int)]
    if numbers:
        relation = "be names in a deployment"
        raise DeployError(
            expected("privacy.override.clients", numbers, relation, "the names after --clients")
        )


def _write_all(
    root: Path,
    clients: Sequence[str],
    server: tuple[str, int],
    scenario: Scenario,
    scenario_file: Path,
) -> None:
    address, task = join_address(*server), get_task(scenario)
    for name in ("authority", "server/nodes", "server/image", "clients"):
        (root / name).mkdir(parents=True, mode=_PRIVATE_FOLDER)
    write_new_secret(root / "server" / TOKEN_FILE, secrets.token_urlsafe(32).encode())
    write_new_secret(root / "server" / "executor.secret", secrets.token_hex(32).encode())
    shutil.copyfile(bundled_path("constraints.txt"), root / "constraints.txt")
    authority = make_authority(root / "authority")
    _write_server(root, server, clients)
    make_server_certificate(root / "server", authority, [server[0]])
    shutil.copyfile(root / "server" / "server.crt", root / "authority" / "server.crt")
    for index, name in enumerate(clients):
        home = root / "clients" / name
        (home / "image").mkdir(parents=True, mode=_PRIVATE_FOLDER)
        public = make_node_key(home / "node.key", name)
        for folder in (home / "node.pub", root / "server" / "nodes" / f"{name}.pub"):
            folder.write_bytes(public)
        values = task.client_model(scenario, index, name).model_dump(exclude_none=True)
        facts: dict[str, object] = {
            "name": name,
            "unit": slugify(name),
            "server": address,
            "flower": flower_version(),
            "task": task.name,
            "model": tomli_w.dumps({task.client_config_key: values}).strip(),
        }
        _render(home / CLIENT_FILE, "client.toml", facts)
        _render(home / POLICY_FILE, "policy.toml", facts)
        _render(home / "supernode.sh", "supernode.sh", facts)
        _render(home / "README.md", "client_README.md", facts)
        _write_units(home, name, f"client {name}", "supernode.sh", None)
    for name in clients:
        shutil.copytree(root / "server" / "nodes", root / "clients" / name / PEERS_DIR)
    for home in (root / "server", *(root / "clients" / name for name in clients)):
        write_marker(home)
        shutil.copyfile(scenario_path(scenario_file), home / SCENARIO_FILE)
        shutil.copyfile(root / "authority" / "ca.crt", home / "ca.crt")
        _render(home / "environment.sh", "environment.sh", {})
    facts = {
        "clients": list(clients),
        "address": address,
        "port": server[1],
        "version": metadata.version("fedkd"),
        "task": task.name,
        "server_days": SERVER_VALIDITY_DAYS,
        "authority_days": CA_VALIDITY_DAYS,
    }
    _render(root / "README.md", "README.md", facts)


def _write_server(root: Path, server: tuple[str, int], clients: Sequence[str]) -> None:
    home, (host, port) = root / "server", server
    facts = {"host": host, "port": port, "clients": json.dumps(list(clients))}
    facts |= {"flower": flower_version()}
    _render(home / SERVER_FILE, "server.toml", facts)
    _render(home / "superlink.sh", "superlink.sh", facts)
    _write_units(home, "server", "server", "superlink.sh", port)


def _write_units(home: Path, folder: str, title: str, script: str, published: int | None) -> None:
    unit = slugify(folder)
    facts = {"folder": folder, "title": title, "script": script, "published": published}
    facts |= {"unit": unit}
    _render(home / f"fedkd-{unit}.service", "fedkd.service", facts)
    _render(home / "compose.yaml", "compose.yaml", facts)


def _render(path: Path, template: str, facts: Mapping[str, object]) -> None:
    environment = Environment(
        loader=PackageLoader("fedkd.deploy"),
        undefined=StrictUndefined,
        keep_trailing_newline=True,
        autoescape=False,
    )
    path.write_text(environment.get_template(template).render(facts), encoding="utf-8")
    if path.suffix == ".sh":
        path.chmod(0o755)

"""Making a deployment: the authority, the server's folder and a folder for each party."""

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

from fedkd.deploy.certificates import (
    AUTHORITY_DAYS,
    SERVER_DAYS,
    make_authority,
    make_node_key,
    make_server_certificate,
    write_new_secret,
)
from fedkd.deploy.layout import SCENARIO_FILE, check_count
from fedkd.deploy.settings import (
    PARTY_FILE,
    SERVER_FILE,
    TOKEN_FILE,
    flower_release,
    join_address,
)
from fedkd.errors import DeployError, expected
from fedkd.files import bundled, slug
from fedkd.format_version import write_marker
from fedkd.privacy.policy import FILE as POLICY_FILE
from fedkd.protocol.signatures import PEERS
from fedkd.scenario.load import read_scenario, scenario_path
from fedkd.scenario.party import PARTY_NAME
from fedkd.scenario.privacy import PrivacyOverride
from fedkd.scenario.tables import Scenario
from fedkd.task import task_of

_PRIVATE_FOLDER = 0o700


def init_deployment(
    folder: Path, parties: Sequence[str], host: str, port: int, scenario_file: Path
) -> None:
    """Write a whole deployment into ``folder``, which must not exist yet.

    Args:
        folder: the new folder; nothing of it is left where this fails.
        parties: their names.
        host: name or address by which the parties reach the server.
        port: of the server.
        scenario_file: the scenario that all agree on, or the name of an example.

    Raises:
        FedkdError: one of these cannot be, or the folder exists.
    """
    _check(folder, parties, host, port)
    scenario = read_scenario(scenario_file)
    task_of(scenario).check(scenario, deployed=True)
    check_count(scenario, tuple(parties))
    scenario.check_parties(parties)
    if scenario.privacy is not None:
        _check_named(scenario.privacy.override)
    draft = folder.with_name(f".{folder.name}.new")
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(parents=True, mode=_PRIVATE_FOLDER)
    try:
        _write_all(draft, parties, (host, port), scenario, scenario_file)
        draft.rename(folder)
    except BaseException:
        shutil.rmtree(draft, ignore_errors=True)
        raise


def _check(folder: Path, parties: Sequence[str], host: str, port: int) -> None:
    if folder.exists():
        raise DeployError(
            expected("DIR", str(folder), "not exist yet", "another name; keys are never replaced")
        )
    if not parties or len({name.lower() for name in parties}) != len(parties):
        raise DeployError(expected("--parties", list(parties), "be different names", "a,b,c"))
    for name in parties:
        if not re.fullmatch(PARTY_NAME, name):
            raise DeployError(
                expected(
                    "--parties",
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
    """Raise :class:`DeployError` for a policy by number: a party on its own knows only its name."""
    numbers = [party for one in overrides for party in one.parties if isinstance(party, int)]
    if numbers:
        relation = "be names in a deployment"
        raise DeployError(
            expected("privacy.override.parties", numbers, relation, "the names after --parties")
        )


def _write_all(
    root: Path,
    parties: Sequence[str],
    server: tuple[str, int],
    scenario: Scenario,
    scenario_file: Path,
) -> None:
    address, task = join_address(*server), task_of(scenario)
    for name in ("authority", "server/nodes", "server/image", "parties"):
        (root / name).mkdir(parents=True, mode=_PRIVATE_FOLDER)
    write_new_secret(root / "server" / TOKEN_FILE, secrets.token_urlsafe(32).encode())
    write_new_secret(root / "server" / "executor.secret", secrets.token_hex(32).encode())
    shutil.copyfile(bundled("constraints.txt"), root / "constraints.txt")
    authority = make_authority(root / "authority")
    _write_server(root, server, parties)
    make_server_certificate(root / "server", authority, [server[0]])
    shutil.copyfile(root / "server" / "server.crt", root / "authority" / "server.crt")
    for index, name in enumerate(parties):
        home = root / "parties" / name
        (home / "image").mkdir(parents=True, mode=_PRIVATE_FOLDER)
        public = make_node_key(home / "node.key", name)
        for folder in (home / "node.pub", root / "server" / "nodes" / f"{name}.pub"):
            folder.write_bytes(public)
        values = task.party_model(scenario, index, name).model_dump(exclude_none=True)
        facts: dict[str, object] = {
            "name": name,
            "unit": slug(name),
            "server": address,
            "flower": flower_release(),
            "task": task.name,
            "model": tomli_w.dumps({task.party_table: values}).strip(),
        }
        _render(home / PARTY_FILE, "party.toml", facts)
        _render(home / POLICY_FILE, "policy.toml", facts)
        _render(home / "supernode.sh", "supernode.sh", facts)
        _render(home / "README.md", "party_README.md", facts)
        _write_units(home, name, f"party {name}", "supernode.sh", None)
    for name in parties:
        shutil.copytree(root / "server" / "nodes", root / "parties" / name / PEERS)
    for home in (root / "server", *(root / "parties" / name for name in parties)):
        write_marker(home)
        shutil.copyfile(scenario_path(scenario_file), home / SCENARIO_FILE)
        shutil.copyfile(root / "authority" / "ca.crt", home / "ca.crt")
        _render(home / "environment.sh", "environment.sh", {})
    facts = {
        "parties": list(parties),
        "address": address,
        "port": server[1],
        "version": metadata.version("fedkd"),
        "task": task.name,
        "server_days": SERVER_DAYS,
        "authority_days": AUTHORITY_DAYS,
    }
    _render(root / "README.md", "README.md", facts)


def _write_server(root: Path, server: tuple[str, int], parties: Sequence[str]) -> None:
    home, (host, port) = root / "server", server
    facts = {"host": host, "port": port, "parties": json.dumps(list(parties))}
    facts |= {"flower": flower_release()}
    _render(home / SERVER_FILE, "server.toml", facts)
    _render(home / "superlink.sh", "superlink.sh", facts)
    _write_units(home, "server", "server", "superlink.sh", port)


def _write_units(home: Path, folder: str, title: str, script: str, published: int | None) -> None:
    unit = slug(folder)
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

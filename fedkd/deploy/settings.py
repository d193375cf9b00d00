"""Read and validate the deployment settings in ``server.toml`` and ``client.toml``."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Self, TypeVar

from pydantic import Field, model_validator

from fedkd.cache.keys import code_hash
from fedkd.errors import DeployError, ScenarioError, closest
from fedkd.format_version import check_version, read_marker
from fedkd.scenario.base import BaseConfig, PositiveInt
from fedkd.scenario.client import ClientName, ClientSettings, Port
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import validate_file

SERVER_FILE = "server.toml"
CLIENT_FILE = "client.toml"
SCENARIO_FILE = "scenario.toml"
STATE_DIR = "state"  # Prepared data, ledgers and PID files.
WORK_DIR = "work"  # The server's results.
TOKEN_FILE = "control.token"  # Authorizes starting and stopping runs.
SettingsT = TypeVar("SettingsT", bound=BaseConfig)


class ServerSettings(BaseConfig):
    """Settings of a deployed server, read from ``server.toml``."""

    host: str = Field(description="Host name or IP address at which clients reach the server.")
    port: Port = Field(8443, description="TCP port that the server listens on.")
    clients: tuple[ClientName, ...] = Field(min_length=1, description="Names of all clients.")
    flower: str | None = Field(None, description="Flower version required on every machine.")
    max_client_samples: dict[ClientName, PositiveInt] = Field(
        default_factory=dict,
        description="Cap on each client's self-reported training set size, which sets its weight.",
    )

    @model_validator(mode="after")
    def _check_client_names(self) -> Self:
        for name in self.max_client_samples.keys() - set(self.clients):
            raise ScenarioError(
                "$key contains $value, which is not listed in `clients`.",
                key="max_client_samples",
                value=name,
                suggestion=closest(name, self.clients),
            )
        return self

    @property
    def shell_variables(self) -> dict[str, str]:
        """Variables for ``superlink.sh``. A localhost server binds only to loopback."""
        loopback = "::1" if ":" in self.host else "127.0.0.1"
        wildcard = "::" if ":" in self.host else "0.0.0.0"
        local = self.host in ("localhost", loopback)
        return {
            "bind": loopback if local else wildcard,
            "port": str(self.port),
            "executor": join_address(loopback, self.port),
        }


def read_server_settings(folder: Path) -> ServerSettings:
    """Read ``server.toml``. Raise :class:`DeployError` if it is missing or invalid."""
    return _read(folder / SERVER_FILE, ServerSettings)


def read_client_settings(folder: Path) -> ClientSettings:
    """Read ``client.toml``. Raise :class:`DeployError` if it is missing or invalid."""
    return _read(folder / CLIENT_FILE, ClientSettings)


def with_default_output(scenario: Scenario) -> Scenario:
    """Return a copy of the scenario with ``run.output_dir`` reset to ``runs``."""
    run = scenario.run.model_copy(update={"output_dir": "runs"})
    return scenario.model_copy(update={"run": run})


def flower_version() -> str:
    """Return the major and minor version of the installed Flower, such as ``1.41``."""
    return ".".join(metadata.version("flwr").split(".")[:2])


def check_flower_version(settings: ServerSettings | ClientSettings) -> None:
    """Raise :class:`DeployError` if the deployment requires a different Flower version."""
    if settings.flower not in (None, flower_version()):
        raise DeployError(
            f"The deployment requires Flower $value, but {flower_version()} is installed.",
            key="flower",
            value=settings.flower,
            hint=f"Run `pip install 'flwr=={settings.flower}.*'` or change `flower` everywhere.",
        )


@cache  # Clients check the version of every message.
def installed_code_version() -> str:
    """Return the version and source hash of the installed fedkd, such as ``0.1.0+2f9c…``."""
    return f"{metadata.version('fedkd')}+{code_hash()[:12]}"


def check_code_version(config: Mapping[str, object], code: str) -> None:
    """Raise :class:`DeployError` unless the run was submitted with fedkd version ``code``."""
    if config.get("code") != code:
        raise DeployError(
            f"The run was submitted with fedkd $value, but this machine runs {code}.",
            value=config.get("code"),
            code="version_mismatch",
            hint="Install the same fedkd on every machine, then run `fedkd deploy down` and `up`.",
        )


def check_model_section(settings: ClientSettings, table: str) -> None:
    """Raise :class:`DeployError` if ``client.toml`` has a table meant for a different task."""
    unexpected = {"teacher": {"topics"}, "topics": {"teacher", "adversary"}}[table]
    unexpected &= settings.model_fields_set
    if unexpected:
        message = "The table $key in client.toml does not apply to this scenario's task."
        raise DeployError(
            message, key=min(unexpected), hint=f"Configure the model under [{table}]."
        )


def is_server(folder: Path) -> bool:
    """Return True for a server directory and False for a client directory; raise for any other."""
    _check_format(folder)
    if (folder / SERVER_FILE).is_file():
        return True
    if (folder / CLIENT_FILE).is_file():
        return False
    message = f"The directory $value contains neither {SERVER_FILE} nor {CLIENT_FILE}."
    hint = "Pass the server/ or clients/NAME/ directory created by `fedkd deploy init`."
    raise DeployError(message, key="folder", value=str(folder), hint=hint)


def split_address(address: str) -> tuple[str, int]:
    """Split ``HOST:PORT`` or ``[IPV6]:PORT``. Raise :class:`DeployError` if it is malformed."""
    match = re.fullmatch(r"\[([0-9A-Fa-f:.]+)\]:(\d+)|([A-Za-z0-9._-]+):(\d+)", address)
    port = int(match[2] or match[4]) if match else 0
    if match is None or not 0 < port < 65536:
        raise DeployError("$key must be HOST:PORT, but got $value.", key="server", value=address)
    return match[1] or match[3], port


def join_address(host: str, port: int) -> str:
    """Return ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _check_format(folder: Path) -> None:
    """Refuse a deployment directory that an incompatible version of fedkd created."""
    if (folder / STATE_DIR).is_dir() or (folder / "environment.sh").is_file():
        hint = (
            "Run `fedkd deploy init` in a new directory. The privacy budget spent here still "
            "counts: subtract it from the limits in the new policy.toml."
        )
        check_version(read_marker(folder), folder, DeployError, hint)


def _read(file: Path, kind: type[SettingsT]) -> SettingsT:
    _check_format(file.parent)
    try:
        text = file.read_text(encoding="utf-8")
        values = tomllib.loads(text)
    except FileNotFoundError as error:
        hint = "Create a deployment with `fedkd deploy init`."
        raise DeployError(f"Cannot find {file}.", code="missing_settings", hint=hint) from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise DeployError(f"{file} is not valid TOML: {error}.", code="invalid_toml") from error
    return validate_file(kind, values, str(file), text, error_type=DeployError)

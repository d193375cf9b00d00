"""What an operator writes down: ``server.toml`` and ``client.toml``."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Self, TypeVar

from pydantic import Field, model_validator

from fedkd.engines.apps import code_hash
from fedkd.errors import DeployError, expected, one_of
from fedkd.format_version import check_version, read_marker
from fedkd.scenario.base import BaseConfig, PositiveInt
from fedkd.scenario.client import ClientName, ClientSettings, Port
from fedkd.scenario.load import validate_file

SERVER_FILE = "server.toml"
CLIENT_FILE = "client.toml"
STATE_DIR = "state"  # below an operator's folder: what is laid out there
WORK_DIR = "work"  # below the server's: results
TOKEN_FILE = "control.token"  # whoever has it starts and stops runs
SettingsT = TypeVar("SettingsT", bound=BaseConfig)


class ServerSettings(BaseConfig):
    """The server of a deployment."""

    host: str = Field(description="name or address by which the clients reach the server")
    port: Port = 8443
    clients: tuple[ClientName, ...] = Field(min_length=1)
    flower: str | None = Field(None, description="release of Flower that all machines need")
    max_client_samples: dict[ClientName, PositiveInt] = Field(
        default_factory=dict, description="private rows that a client counts for at most"
    )

    @model_validator(mode="after")
    def _check_rows(self) -> Self:
        for name in self.max_client_samples.keys() - set(self.clients):
            raise ValueError(
                expected("max_client_samples", name, "name a client", one_of(name, self.clients))
            )
        return self

    @property
    def shell_variables(self) -> dict[str, str]:
        """What ``superlink.sh`` takes from here: a server for this machine only stays on it."""
        loopback = "::1" if ":" in self.host else "127.0.0.1"
        everywhere = "::" if ":" in self.host else "0.0.0.0"
        local = self.host in ("localhost", loopback)
        return {
            "bind": loopback if local else everywhere,
            "port": str(self.port),
            "executor": join_address(loopback, self.port),
        }


def read_server_settings(folder: Path) -> ServerSettings:
    """Read ``server.toml``; raises :class:`DeployError` naming file, key and remedy."""
    return _read(folder / SERVER_FILE, ServerSettings)


def read_client_settings(folder: Path) -> ClientSettings:
    """Read ``client.toml``; raises :class:`DeployError` naming file, key and remedy."""
    return _read(folder / CLIENT_FILE, ClientSettings)


def flower_version() -> str:
    """Return the release of Flower that is installed here, such as ``1.41``."""
    return ".".join(metadata.version("flwr").split(".")[:2])


def check_flower_version(settings: ServerSettings | ClientSettings) -> None:
    """Raise :class:`DeployError` where this machine has another Flower than the deployment."""
    if settings.flower not in (None, flower_version()):
        raise DeployError(
            expected(
                "release of Flower on this machine",
                flower_version(),
                f"equal {settings.flower}, as on the other machines",
                f"pip install 'flwr=={settings.flower}.*', or `flower` in the settings of all",
            )
        )


@cache  # nodes compare it with that of every message
def installed_code_version() -> str:
    """Return version and digest of the fedkd that is installed here, such as ``0.1.0+2f9c…``."""
    return f"{metadata.version('fedkd')}+{code_hash()[:12]}"


def check_code_version(config: Mapping[str, object], code: str) -> None:
    """Raise :class:`DeployError` where a run was sent by another fedkd than ``code``, ours."""
    if config.get("code") != code:
        raise DeployError(
            expected(
                "fedkd that sent this run",
                config.get("code"),
                f"equal {code}, this machine's",
                "the same release of fedkd on every machine, then fedkd deploy down and up",
            )
        )


def check_model_section(settings: ClientSettings, table: str) -> None:
    """Raise :class:`DeployError` where ``client.toml`` has a table of the other family."""
    others = {"teacher": {"topics"}, "topics": {"teacher", "adversary"}}[table]
    others &= settings.model_fields_set
    if others:
        raise DeployError(
            expected(
                "table of client.toml",
                f"[{others.pop()}]",
                f"be [{table}] for this scenario",
                "the keys that `fedkd schema` lists",
            )
        )


def is_server(folder: Path) -> bool:
    """Whether a folder is the server's (True) or a client's (False); else :class:`DeployError`."""
    _check_format(folder)
    if (folder / SERVER_FILE).is_file():
        return True
    if (folder / CLIENT_FILE).is_file():
        return False
    raise DeployError(
        expected(
            "folder",
            str(folder),
            f"hold {SERVER_FILE} or {CLIENT_FILE}",
            "the folder 'server' or one below 'clients' that `fedkd deploy init` has made",
        )
    )


def split_address(address: str) -> tuple[str, int]:
    """Return host and port of ``HOST:PORT`` or ``[IPV6]:PORT``; raises :class:`DeployError`."""
    match = re.fullmatch(r"\[([0-9A-Fa-f:.]+)\]:(\d+)|([A-Za-z0-9._-]+):(\d+)", address)
    port = int(match[2] or match[4]) if match else 0
    if match is None or not 0 < port < 65536:
        raise DeployError(expected("server", address, "read HOST:PORT", "localhost:8443"))
    return match[1] or match[3], port


def join_address(host: str, port: int) -> str:
    """Return ``HOST:PORT``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _check_format(folder: Path) -> None:
    """Refuse a deployment directory that an incompatible version of fedkd created."""
    if (folder / STATE_DIR).is_dir() or (folder / "environment.sh").is_file():
        hint = (
            "`fedkd deploy init` in a new directory. The privacy budget spent here still counts: "
            "subtract it from the limits in the new policy.toml"
        )
        check_version(read_marker(folder), folder, DeployError, hint)


def _read(file: Path, kind: type[SettingsT]) -> SettingsT:
    _check_format(file.parent)
    try:
        text = file.read_text(encoding="utf-8")
        values = tomllib.loads(text)
    except FileNotFoundError as error:
        raise DeployError(expected("settings", str(file), "exist", "fedkd deploy init")) from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise DeployError(f"Expected {file} to be TOML: {error}. Try mending that line.") from error
    return validate_file(kind, values, str(file), text, error_type=DeployError)

"""Create a federation and change its members.

Every private key and service file is created on the machine that uses it. Operators exchange only
three JSON documents: an invitation, an application with a public key, and the roster.
"""

import json
import os
import re
import secrets
import shutil
import sys
import tomllib
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import tomli_w
from jinja2 import Environment, PackageLoader, StrictUndefined
from pydantic import AwareDatetime

from fedkd._utils.file_system import check_file_system
from fedkd._utils.files import bundled_path, read_text_or_none, slugify, write_secret, write_text
from fedkd._utils.format_version import write_marker
from fedkd._utils.locks import file_lock
from fedkd._utils.permissions import (
    make_private_dir,
)
from fedkd.app.deploy import certificates
from fedkd.app.deploy.agreed_sizes import check_sizes, confirm_sizes
from fedkd.config import PositiveInt
from fedkd.errors import DeployError, FedkdError, closest
from fedkd.federation.client_settings import CLIENT_NAME_PATTERN, ClientName
from fedkd.federation.deployment_settings import (
    CLIENT_FILE,
    PROTOCOL_VERSION,
    SERVER_FILE,
    TOKEN_FILE,
    ServerSettings,
    check_protocol,
    join_address,
    read_client_settings,
    read_server_settings,
    split_address,
)
from fedkd.federation.protocol.roster import (
    ROSTER_FILE,
    Document,
    PublicKey,
    Roster,
    RosterEntry,
    read_roster,
)
from fedkd.federation.protocol.signatures import (
    NODE_KEY_FILE,
    PEERS_DIR,
    public_key,
    sign,
    verify_signature,
)

APPLICATION_FILE = "application.json"
_NEW_KEY_FILE = "new-node.key"
_INVITE_AGAIN = (
    "The coordinator can issue another with `fedkd deploy invite`. A client that has already "
    "joined accepts it with `fedkd deploy renew DIR --invitation FINGERPRINT`."
)
_TEMPLATES = Environment(loader=PackageLoader("fedkd.app.deploy"), undefined=StrictUndefined)
# systemd and YAML both read these quotes and escapes. Jinja's `tojson` also escapes for HTML.
_TEMPLATES.filters["quoted"] = lambda path: json.dumps(str(path), ensure_ascii=False)


class Invitation(Document):
    """A single-use offer to join the server at ``HOST:PORT``, with its CA certificate.

    Attributes:
        job: The first job, if any, as it will be submitted.
        data_schema: That job's schema file, if it also says how to read the labels.
    """

    protocol: int
    name: ClientName
    server: str
    ca: str
    expires: AwareDatetime
    nonce: str
    job: dict[str, Any] | None = None
    data_schema: dict[str, Any] | None = None

    def check(self) -> None:
        """Raise :class:`DeployError` if the invitation cannot be used."""
        hint = "Install the same fedkd version as the coordinator, and ask for a new invitation."
        check_protocol(self.protocol, hint)  # An upgrade does not renew a file.
        split_address(self.server)
        if self.expires < datetime.now(UTC):
            message = "By this machine's clock, the invitation expired at $value."
            date = f"{self.expires:%F %R %Z}"
            raise DeployError(message, key="expires", value=date, hint=_INVITE_AGAIN)


class Application(Document):
    """A client's request to admit a public key.

    Attributes:
        invitation: Fingerprint of the invitation. Empty if the client's current key vouches for it.
        num_samples: The size that the client declares, if it joined for a job.
        signatures: Signatures by the new key and, without an invitation, by the current one.
    """

    name: ClientName
    key: PublicKey
    invitation: str
    num_samples: PositiveInt | None = None
    signatures: tuple[str, ...] = ()

    @property
    def payload(self) -> bytes:
        """The signed fields."""
        fields = (self.name, self.key, self.invitation, str(self.num_samples))
        return "\n".join(["fedkd application", *fields]).encode()

    def is_signed_by(self, key: str) -> bool:
        """Return whether the owner of a public key signed the application."""
        return any(verify_signature(key, self.payload, text) for text in self.signatures)


def init_server(folder: Path, host: str, port: int) -> None:
    """Create a server directory with an empty roster and a CA in ``authority/``.

    Raises:
        DeployError: If a host name or the port is invalid.
    """
    if not re.fullmatch(r"[A-Za-z0-9._-]+|[0-9A-Fa-f]*:[0-9A-Fa-f]*:[0-9A-Fa-f:.]*", host):
        message = "$key must be a host name or an IP address, but got $value."
        raise DeployError(message, key="--server", value=host, hint="Write HOST or HOST:PORT.")
    if not 0 < port < 65536:
        raise DeployError("$key must be from 1 to 65535, but got $value.", key="--port", value=port)
    with _new_directory(folder, [SERVER_FILE], name="server", host=host, port=port) as new:
        authority = certificates.make_authority(new / "authority")
        certificates.make_server_certificate(new, authority, [host])
        shutil.copy(new / "server.crt", new / "authority")
        shutil.copy(new / "authority" / "ca.crt", new)
        for name in (TOKEN_FILE, "executor.secret"):
            write_secret(new / name, secrets.token_hex(32).encode())
        Roster().write(new / ROSTER_FILE)


def ensure_server(folder: Path, address: str) -> bool:
    """Create the server at ``HOST[:PORT]`` unless it exists, and return whether it is new."""
    if address.count(":") == 1 or address.startswith("["):
        host, port = split_address(address)
    else:
        host, port = address, ServerSettings(host=address).port
    if (folder / SERVER_FILE).is_file():
        settings = read_server_settings(folder)
        if (settings.host, settings.port) == (host, port):
            return False
    init_server(folder, host, port)
    return True


def check_name(name: str) -> None:
    """Raise :class:`DeployError` if a client cannot have this name."""
    if not re.fullmatch(CLIENT_NAME_PATTERN, name):
        hint = "Use at most 100 letters, digits and the characters -_.+, as in clinic-1."
        raise DeployError("Invalid client name $value.", key="NAME", value=name, hint=hint)


def expected_clients(folder: Path, names: Collection[str], count: int) -> tuple[str, ...]:
    """Return the members and ``names``, and if they are fewer than ``count``, earlier invitees."""
    members = read_roster(folder).active if (folder / ROSTER_FILE).is_file() else {}
    clients = {*members, *names}
    if len(clients) < count:
        clients.update(file.stem for file in folder.glob("invitations/*.json"))
    return tuple(sorted(clients))


def invite(folder: Path, name: str, days: float = 7, **terms: Any) -> Path:
    """Write an invitation, which replaces any earlier one for this name, and return its path.

    ``terms`` are its ``job`` and ``data_schema``, if it has them.

    Raises:
        DeployError: If the client name is invalid.
    """
    settings = read_server_settings(folder)
    check_name(name)
    invitation = Invitation(
        protocol=PROTOCOL_VERSION,
        name=name,
        server=join_address(settings.host, settings.port),
        ca=(folder / "ca.crt").read_text("ascii"),
        expires=datetime.now(UTC) + timedelta(days=days),
        nonce=secrets.token_hex(16),
        **terms,
    )
    file = _invitation_file(folder, name)
    invitation.write(file)
    return file


def join(
    folder: Path,
    file: Path,
    fingerprint: str,
    data: Path | None = None,
    *,
    topics: bool = False,
    set_up: Callable[[Path, Invitation], int | None] | None = None,
) -> Path:
    """Create a client directory from an invitation, and return the application to send back.

    Args:
        folder: Directory to create. Nothing is left behind on failure.
        file: The invitation.
        fingerprint: The invitation's fingerprint, received over a second channel.
        data: The client's private data file, to be entered in ``client.toml``.
        topics: Whether to write the settings for a topic model instead of a classifier.
        set_up: Completes the new directory for the invitation's job, and returns the client's size.
    """
    if (folder / CLIENT_FILE).is_file():
        raise DeployError(
            "$value is already a client. An invitation never changes its policy or budget.",
            key="DIR",
            value=str(folder),
            hint="Decide on further jobs with `fedkd deploy review`. If it is not admitted, apply "
            "again with `fedkd deploy renew DIR --invitation FINGERPRINT`.",
        )
    invitation = Invitation.read(file, fingerprint)
    invitation.check()
    with _new_directory(
        folder,
        [CLIENT_FILE, "policy.toml"],
        name=invitation.name,
        server=invitation.server,
        path=tomli_w.dumps({"path": str(data.resolve()) if data else ""}).strip(),
        task="topics" if topics else "classification",
        port=None,
    ) as new:
        write_text(new / "ca.crt", invitation.ca)
        certificates.read_certificate(new / "ca.crt")
        try:
            size = set_up(new, invitation) if set_up else None
        except FedkdError as error:
            _point_to_options(error)
            raise
        _apply(new / NODE_KEY_FILE, invitation.name, invitation.fingerprint, size)
    return folder / APPLICATION_FILE


def _point_to_options(error: FedkdError) -> None:
    """Complete a remedy that names a setting, since a failed ``join`` leaves no file to edit."""
    if isinstance(error, DeployError) or (error.key or "").startswith(("--", "student.")):
        return
    options = (
        "Nothing was created. To change a setting, join again with `--set KEY=VALUE` for "
        "client.toml, or with `--policy FILE`."
    )
    error.hint = f"{error.hint or ''} {options}".strip()


def rotate_key(folder: Path, invitation: str = "") -> Path:
    """Create a client's next key, which :func:`trust` activates, and return its application.

    If the current key is lost or retired, pass the fingerprint of a new ``invitation``.
    """
    return _apply(folder / _NEW_KEY_FILE, read_client_settings(folder).name, invitation)


def update_application(folder: Path, num_samples: int) -> Path | None:
    """Sign a client's application again if it declares another size, and then return its path."""
    file = folder / APPLICATION_FILE
    key = folder / NODE_KEY_FILE
    if not (file.is_file() and key.is_file()):
        return None
    application = Application.read(file)
    if application.num_samples in (None, num_samples):
        return None
    return _apply(key, application.name, application.invitation, num_samples)


def admit(folder: Path, files: Path | Sequence[Path], num_samples: int | None = None) -> Roster:
    """Add the keys of all applications to the roster, or none, and retire their previous keys.

    Admitting a client's current key again only changes its agreed size.

    Args:
        folder: The server's directory.
        files: One application or several.
        num_samples: The size that the coordinator confirms for each. It defaults to the size in
            the application, and for a member's new key or without one, to the present size.

    Raises:
        DeployError: If neither a valid invitation nor the client's current key backs an
            application, its key or name is taken, or an unconfirmed size is far above the others.
    """
    applications = list(map(Application.read, [files] if isinstance(files, Path) else files))
    with _edit_roster(folder) as members:
        before = read_roster(folder).active
        for application in applications:
            _add_member(folder, members, application, num_samples)
        after = Roster(members=tuple(members)).active
        for application in applications:
            if after[application.name].key != application.key:  # An invitation admits one key.
                message = "There are applications with different keys for $value."
                hint = "Ask its operator which one is theirs."
                raise DeployError(message, code="not_invited", value=application.name, hint=hint)
        confirmed = {one.name: num_samples for one in applications if num_samples}
        check_sizes(folder, before, after, confirmed)
        confirm_sizes(folder, confirmed)
        for name, member in after.items():
            if name not in before or before[name].key != member.key:
                _invitation_file(folder, name).unlink(missing_ok=True)
    return read_roster(folder)


def _add_member(
    folder: Path, members: list[RosterEntry], application: Application, num_samples: int | None
) -> None:
    """Check an application, and enter its key and size into ``members``."""
    name = application.name
    key = application.key
    current = next((m for m in members if m.name == name and not m.retired), None)
    if current and current.key == key and num_samples is None:
        _check_application(folder, application, current)
        num_samples = application.num_samples
    num_samples = num_samples or (current or application).num_samples
    if num_samples is None:
        message = "The application of $value declares no size."
        hint = "Pass the size that you agreed on with --num-samples."
        raise DeployError(message, key="--num-samples", value=name, hint=hint)
    if current and current.key == key:
        members[members.index(current)] = current.model_copy(update={"num_samples": num_samples})
        return
    _check_application(folder, application, current)
    others = {m.name.lower() for m in members if m.name != name}
    if name.lower() in others or any(m.key == key for m in members):
        message = "The key or name of $value has been used before."
        hint = "Use `fedkd deploy renew`. Names must differ in more than case."
        raise DeployError(message, code="member_exists", value=name, hint=hint)
    member = RosterEntry(name=name, key=key, num_samples=num_samples, admitted=datetime.now(UTC))
    members[:] = [*_retire(members, name), member]


def remove(folder: Path, name: str) -> Roster:
    """Retire a client's key and invitation. A running server rejects the key at once."""
    with _edit_roster(folder) as members:
        names = read_roster(folder).active
        if name not in names:
            message = "The roster has no client named $value."
            raise DeployError(message, key="NAME", value=name, suggestion=closest(name, names))
        members[:] = _retire(members, name)
        _invitation_file(folder, name).unlink(missing_ok=True)
    return read_roster(folder)


def trust(folder: Path, file: Path, fingerprint: str) -> Roster:
    """Install a roster on a client, given the fingerprint that the other clients see.

    Raises:
        DeployError: If the fingerprint differs, or the roster lacks this client's key or rewrites
            the history of the installed roster.
    """
    name = read_client_settings(folder).name
    roster = Roster.read(file, fingerprint)
    files = filter(Path.is_file, (folder / NODE_KEY_FILE, folder / _NEW_KEY_FILE))
    keys = {public_key(key): key for key in files}
    member = roster.active.get(name)
    if member is None or member.key not in keys:
        message = "The roster does not list this machine's key for $value."
        hint = f"Ask the coordinator to admit {APPLICATION_FILE}. Tell the other clients."
        raise DeployError(message, code="not_in_roster", value=name, hint=hint)
    if (folder / ROSTER_FILE).is_file() and not roster.extends(read_roster(folder)):
        message = "The roster $value drops or revives keys of the installed roster."
        hint = "Ask the coordinator for the latest roster."
        raise DeployError(message, code="roster_rewritten", value=str(file), hint=hint)
    keys[member.key].replace(folder / NODE_KEY_FILE)
    roster.write_keys(folder / PEERS_DIR)
    roster.write(folder / ROSTER_FILE)
    return roster


def _apply(key: Path, name: str, invitation: str, size: int | None = None) -> Path:
    if not key.exists():  # The coordinator may already have admitted a pending key.
        certificates.make_node_key(key, name)
    application = Application(
        name=name, key=public_key(key), invitation=invitation, num_samples=size
    )
    signers = [key] if invitation else [key, key.with_name(NODE_KEY_FILE)]
    signatures = tuple(sign(signer, application.payload) for signer in signers)
    application.model_copy(update={"signatures": signatures}).write(key.with_name(APPLICATION_FILE))
    return key.with_name(APPLICATION_FILE)


def _check_application(folder: Path, application: Application, current: RosterEntry | None) -> None:
    file = _invitation_file(folder, application.name)
    is_backed = current is not None and application.is_signed_by(current.key)
    if not is_backed and file.is_file():
        invitation = Invitation.read(file)
        invitation.check()
        is_backed = invitation.fingerprint == application.invitation
    if not (is_backed and application.is_signed_by(application.key)):
        message = "The application of $value was altered or matches no open invitation."
        raise DeployError(message, code="not_invited", value=application.name, hint=_INVITE_AGAIN)


def _invitation_file(folder: Path, name: str) -> Path:
    return folder / "invitations" / f"{name}.json"


def _retire(members: list[RosterEntry], name: str) -> list[RosterEntry]:
    now = {"retired": datetime.now(UTC)}
    return [m.model_copy(update=now) if m.name == name and not m.retired else m for m in members]


@contextmanager
def _edit_roster(folder: Path) -> Iterator[list[RosterEntry]]:
    read_server_settings(folder)  # A client's roster only changes through `trust`.
    with file_lock(folder / ".roster.lock"):
        members = list(read_roster(folder).members)
        yield members
        Roster(members=tuple(members)).write(folder / ROSTER_FILE)


@contextmanager
def _new_directory(folder: Path, templates: list[str], **context: object) -> Iterator[Path]:
    """Yield a private directory with settings and service files; rename it to ``folder`` after."""
    if folder.exists():
        hint = "Choose a new directory. Existing keys are never overwritten."
        raise DeployError("$value already exists.", key="DIR", value=str(folder), hint=hint)
    check_file_system(folder, "DIR")
    new = folder.with_name(f".{folder.name}.{os.getpid()}.new")
    new.mkdir(parents=True, mode=0o700)
    context |= {"unit": slugify(str(context["name"])).lower(), "folder": folder.resolve()}
    context |= {"python": sys.executable, "user": f"{os.getuid()}:{os.getgid()}"}
    try:
        make_private_dir(new)
        write_marker(new, protocol=PROTOCOL_VERSION)
        for name in (*templates, "fedkd.service", "image/Dockerfile"):
            _render(new / name, context)
        shutil.copy(bundled_path("constraints.txt"), new / "image")
        yield new
        _render(new / "compose.yaml", context | {"data_paths": _external_data(new)})
        new.rename(folder)
    finally:
        shutil.rmtree(new, ignore_errors=True)


def _render(file: Path, context: dict[str, object]) -> None:
    write_text(file, _TEMPLATES.get_template(file.name).render(context) + "\n")


def _external_data(folder: Path) -> list[str]:
    """Return the data files that a new client reads from outside its directory."""
    data = tomllib.loads(read_text_or_none(folder / CLIENT_FILE) or "").get("data", {})
    paths = {data.get(key, "") for key in ("path", "test", "schema")}
    return sorted(path for path in paths if Path(path).is_absolute())

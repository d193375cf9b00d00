"""The roster: every public key that a federation has admitted, including retired ones."""

import hashlib
import textwrap
from pathlib import Path
from typing import Annotated, Self

from pydantic import AwareDatetime, Field, ValidationError, model_validator

from fedkd._utils.files import write_text
from fedkd.config import BaseConfig, PositiveInt
from fedkd.errors import DeployError
from fedkd.federation.client_settings import ClientName

ROSTER_FILE = "roster.json"
PublicKey = Annotated[str, Field(pattern="^ecdsa-sha2-nistp384 [A-Za-z0-9+/=]{184}$")]


class Document(BaseConfig):
    """A JSON file that operators exchange. It contains only data, and no unknown fields."""

    @property
    def fingerprint(self) -> str:
        """A 160-bit hash of the contents, for comparison over a second channel."""
        digest = hashlib.sha256(self.model_dump_json().encode()).hexdigest()
        return "-".join(textwrap.wrap(digest[:40], 8))

    @classmethod
    def read(cls, file: Path, fingerprint: str | None = None) -> Self:
        """Read a file. Raise :class:`DeployError` if it is invalid or has another fingerprint."""
        kind = cls.__name__.lower()
        try:
            document = cls.model_validate_json(file.read_bytes())
        except (OSError, ValidationError) as error:
            message = f"The file $value is missing or is not a valid {kind}."
            hint = "Check the path, or ask its sender for a new copy."
            raise DeployError(message, key=kind, value=str(file), hint=hint) from error
        if fingerprint is not None and fingerprint.strip().lower() != document.fingerprint:
            message = f"The {kind} {file} does not have the fingerprint $value."
            hint = "Unless this is a typo, the file was altered or replaced. Do not use it."
            raise DeployError(message, key="--fingerprint", value=fingerprint, hint=hint)
        return document

    def write(self, file: Path) -> None:
        """Write the file atomically."""
        write_text(file, self.model_dump_json(indent=1) + "\n")


class RosterEntry(BaseConfig):
    """One key of a client. ``num_samples`` is the agreed size, which caps the client's weight."""

    name: ClientName
    key: PublicKey
    num_samples: PositiveInt
    admitted: AwareDatetime
    retired: AwareDatetime | None = None


class Roster(Document):
    """The keys of a federation in order of admission. Retired keys still verify old ledgers."""

    members: tuple[RosterEntry, ...] = ()

    @model_validator(mode="after")
    def _check_distinct(self) -> Self:
        names = [member.name.lower() for member in self.members if member.retired is None]
        if len(set(names)) < len(names) or len({m.key for m in self.members}) < len(self.members):
            raise ValueError("Keys and the names of current clients must be distinct.")
        return self

    @property
    def active(self) -> dict[str, RosterEntry]:
        """The current clients, sorted by name."""
        members = sorted(self.members, key=lambda member: member.name)
        return {member.name: member for member in members if member.retired is None}

    def __str__(self) -> str:
        total = sum(member.num_samples for member in self.active.values())
        lines = [f"{'client':24} {'samples':>11}  {'admitted':10}  weight"]
        for m in self.members:
            weight = f"retired {m.retired:%F}" if m.retired else f"{m.num_samples / total:.0%}"
            lines.append(f"{m.name:24} {m.num_samples:11,}  {m.admitted:%F}  {weight}")
        return "\n".join([*lines, "fingerprint:", self.fingerprint])

    def extends(self, earlier: Roster) -> bool:
        """Return whether this roster keeps all keys of an earlier one and revives none."""
        return len(self.members) >= len(earlier.members) and all(
            (old.name, old.key) == (new.name, new.key) and old.retired in (None, new.retired)
            for old, new in zip(earlier.members, self.members, strict=False)
        )

    def write_keys(self, folder: Path) -> None:
        """Replace the ``NAME.pub`` files in a directory with the keys of the current clients."""
        for name, member in self.active.items():
            write_text(folder / f"{name}.pub", member.key)
        for file in folder.glob("*.pub"):
            if file.stem not in self.active:
                file.unlink()


def read_roster(path: Path) -> Roster:
    """Read a roster file, or the roster of a server or client directory."""
    return Roster.read(path / ROSTER_FILE if path.is_dir() else path)

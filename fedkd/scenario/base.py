"""What the tables of a scenario are built of: their bases, their numbers, and overrides."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, get_args

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    StrictInt,
    ValidationInfo,
    field_validator,
)

from fedkd._utils.files import MAX_NAME_LENGTH
from fedkd.errors import expected
from fedkd.validation import NAME_PATTERN

PositiveInt = Annotated[int, Field(ge=1)]
PositiveFloat = Annotated[float, Field(gt=0)]
FolderName = Annotated[str, Field(pattern=NAME_PATTERN, max_length=MAX_NAME_LENGTH)]
Fraction = Annotated[float, Field(gt=0, lt=1)]
ClientKeys = tuple[StrictInt | str, ...]  # numbers or names of clients


class BaseConfig(BaseModel):
    """Values that refuse unknown keys and never change after they were read."""

    model_config = ConfigDict(extra="forbid", frozen=True, populate_by_name=True, strict=False)

    @field_validator("*", mode="before")
    @classmethod
    def _refuse_flags(cls, value: Any, info: ValidationInfo) -> Any:
        """Refuse true and false where no flag is meant: pydantic would read 1 and 0."""
        kind = cls.model_fields[str(info.field_name)].annotation
        items = value if isinstance(value, list | tuple) else (value,)
        if any(isinstance(item, bool) for item in items) and bool not in (kind, *get_args(kind)):
            relation, remedy = "be neither true nor false", "a number, or a text in quotes"
            raise ValueError(expected(str(info.field_name), value, relation, remedy))
        return value


class OverrideConfig(BaseModel):
    """Settings that replace the common ones for some clients."""

    clients: ClientKeys = Field(min_length=1, description="names of clients, or numbers from 0")

    def applies_to(self, index: int, name: str) -> bool:
        """Return whether a client is among those that differ."""
        return index in self.clients or name in self.clients


def apply_overrides(
    settings: Mapping[str, Any], overrides: Iterable[OverrideConfig], index: int, name: str
) -> dict[str, Any]:
    """Return the settings of one client.

    Args:
        settings: those that all clients share.
        overrides: replace some of them for some clients; the last one wins.
        index: the client's number, from 0.
        name: the client's name.
    """
    values = dict(settings)
    for override in overrides:
        if override.applies_to(index, name):
            values |= override.model_dump(exclude={"clients"}, exclude_none=True)
    return values


def client_key_path(
    path: str,
    common: BaseModel,
    overrides: Iterable[OverrideConfig],
    keys: Sequence[str],
    client: tuple[int, str],
) -> str:
    """Return the path of a key as it holds for one client, for errors that have to name its table.

    Args:
        path: of the table that all clients share.
        common: that table.
        overrides: those that replace some of it for some clients.
        keys: the key, then others beside which it would have to be given where it is absent.
        client: its number, from 0, and name.
    """
    tables = [(path, common)]
    for number, override in enumerate(overrides):
        if override.applies_to(*client):
            tables.append((f"{path}.override.{number}", override))
    for key in keys:
        for table, settings in reversed(tables):
            if getattr(settings, key, None) is not None:
                return f"{table}.{keys[0]}"
    return f"{path}.{keys[0]}"


class ExtensibleConfig(BaseModel):
    """A table that names a class and holds its settings; that class validates them.

    So whoever adds a method, a mechanism or a kind of model changes no other file.
    """

    model_config = ConfigDict(extra="allow", frozen=True)

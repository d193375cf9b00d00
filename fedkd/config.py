"""Base classes, constrained types and per-client overrides for configuration tables."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Self, get_args

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    StrictInt,
    ValidationInfo,
    field_validator,
)
from pydantic.fields import FieldInfo

from fedkd.errors import ScenarioError, closest

PositiveInt = Annotated[int, Field(ge=1)]
PositiveFloat = Annotated[float, Field(gt=0)]
Fraction = Annotated[float, Field(gt=0, lt=1)]
ClientKeys = tuple[StrictInt | str, ...]  # client indices or names


def automatic(usual: object, description: str, **constraints: Any) -> Any:
    """Declare a key that is unset by default, because fedkd derives its value from other keys.

    Writing a key's default must never change a run. A key whose absence means "choose for me"
    therefore has no default in the schema and in the reference. Prefer a default of None for that.
    Use this function if the validated settings should always hold a concrete value.

    Args:
        usual: The value if no other key leads to a different one.
        description: The key's documentation, which should say how it is chosen.
        constraints: Further arguments of ``pydantic.Field``.
    """
    return Field(default_factory=lambda: usual, description=description, **constraints)


def changed_settings(settings: Mapping[str, Any], kind: type[BaseModel]) -> dict[str, Any]:
    """Return an unvalidated table without the keys that only restate a default of ``kind``."""
    fields = kind.model_fields
    return {k: v for k, v in settings.items() if k not in fields or v != fields[k].default}


class BaseConfig(BaseModel):
    """Immutable configuration that rejects unknown keys."""

    # Most commands use few of the subclasses, so each builds its validator when it is first needed.
    model_config = ConfigDict(
        extra="forbid", frozen=True, populate_by_name=True, strict=False, defer_build=True
    )
    unknown_key_hint: ClassVar[str] = ""  # begins the hint for a key that resembles no valid one

    @classmethod
    def from_base(cls, table: BaseConfig | None) -> Self:
        """Extend a table of a base class, or an absent one, with the defaults of the other keys."""
        if isinstance(table, cls):
            return table
        return cls(**table.model_dump(by_alias=True, exclude_unset=True) if table else {})

    @field_validator("*", mode="before")
    @classmethod
    def _reject_booleans(cls, value: Any, info: ValidationInfo) -> Any:
        """Reject booleans in non-boolean fields, which pydantic would coerce to 1 and 0."""
        items = value if isinstance(value, list | tuple) else (value,)
        if bool not in map(type, items):
            return value
        kind = cls.model_fields[str(info.field_name)].annotation
        if bool not in (kind, *get_args(kind)):
            message = "$key does not accept true or false. Use a number or a quoted string."
            raise ScenarioError(message, key=info.field_name, value=value, code="invalid_value")
        return value


class OverrideConfig(BaseModel):
    """Settings that override the shared ones for specific clients."""

    model_config = ConfigDict(defer_build=True)

    clients: ClientKeys = Field(min_length=1, description="Affected clients, by name or index.")

    def applies_to(self, index: int, name: str) -> bool:
        """Return whether this override lists the client, by index or by name."""
        return index in self.clients or name in self.clients


def unset_by_default[OverrideT: BaseModel](override: type[OverrideT]) -> type[OverrideT]:
    """Let the keys that an override class shares with its table be None, and default to that."""
    fields = override.model_fields
    for name, shared in fields.items():
        if not shared.is_required():
            kind = shared.rebuild_annotation() | None
            default = Field(None, description=shared.description)
            fields[name] = FieldInfo.from_annotated_attribute(kind, default)
    override.model_rebuild(force=True)
    return override


def unknown_client_error(key: str, client: int | str, names: Sequence[str]) -> ScenarioError:
    """Build the error for a client name or index that is not in the scenario."""
    message = f"Unknown client $value in $key. The {len(names)} clients are: {', '.join(names)}."
    return ScenarioError(message, key=key, value=client, suggestion=closest(str(client), names))


def apply_overrides(
    settings: Mapping[str, Any], overrides: Iterable[OverrideConfig], index: int, name: str
) -> dict[str, Any]:
    """Merge the shared settings with the overrides for one client. Later overrides win.

    Args:
        settings: The settings that all clients share. They are not modified.
        overrides: The overrides, each of which selects the clients that it applies to.
        index: The client's position among all clients.
        name: The client's name.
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
    """Return the dotted config key (shared or override) that sets a client's value, for errors.

    Args:
        path: Key path of the shared table, such as "teacher".
        common: The shared table.
        overrides: Its per-client overrides.
        keys: The key, followed by related keys that identify the table if it is not set.
        client: The client's index and name.
    """
    tables = [(path, common)]
    for index, override in enumerate(overrides):
        if override.applies_to(*client):
            tables.append((f"{path}.override.{index}", override))
    for key in keys:
        for table, settings in reversed(tables):
            if getattr(settings, key, None) is not None:
                return f"{table}.{keys[0]}"
    return f"{path}.{keys[0]}"


class ExtensibleConfig(BaseModel):
    """A table that names a method, mechanism or model, whose class validates the other keys."""

    model_config = ConfigDict(extra="allow", frozen=True, defer_build=True)

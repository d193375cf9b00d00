"""The wire format of a release: arrays that a client sends, with their metadata and privacy cost.

:mod:`fedkd.federation.releases` declares which arrays each kind of release has. The client
enforces its policy and adds the privacy cost in ``clients/gate.py``.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, ClassVar

from pydantic import ConfigDict, Field

from fedkd._utils.arrays import GenericArray
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.fields import Scalar

RowRange = tuple[int, int]
NonNegativeFloat = Annotated[float, Field(ge=0, allow_inf_nan=False, strict=True)]
JsonScalar = bool | int | float | str | None

# The names of the two records of a reply that holds a release.
ARRAYS = "release.arrays"
METADATA = "release.metadata"
SCHEMA_VERSION = 1
# Model cards and reports show the name that a client reports, so it can hold no markup.
MECHANISM_NAME = r"^[A-Za-z0-9]+([_-][A-Za-z0-9]+)*$"


@dataclass(frozen=True)
class PrivacyCost:
    """Differential privacy cost of a reply, and the client's cumulative epsilon including it.

    Attributes:
        mechanism: Name of the privacy mechanism, or "none".
        parameters: Parameters of the mechanism.
        unit: Privacy unit: "record", "person", "client" or "document".
        delta: The δ at which epsilon is computed.
        event: Serialized privacy event of this reply, or None if it spends no budget.
        epsilon_spent: Cumulative ε, or None if there is no guarantee.
    """

    mechanism: Annotated[str, Field(max_length=100, pattern=MECHANISM_NAME)] = "none"
    # Must be flat: deeply nested JSON from a peer would make the ledger unreadable.
    parameters: Mapping[str, JsonScalar | Sequence[JsonScalar]] = field(default_factory=dict)
    unit: Annotated[str, Field(pattern="^(record|person|client|document)$")] | None = None
    delta: NonNegativeFloat | None = None
    event: Mapping[str, Any] | None = None
    epsilon_spent: NonNegativeFloat | None = None
    # Pydantic validates peer input against the annotations above.
    __pydantic_config__: ClassVar = ConfigDict(extra="forbid")

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a dict, in declaration order."""
        return {item.name: getattr(self, item.name) for item in fields(self)}

    @classmethod
    def from_entry(cls, entry: Mapping[str, Any]) -> PrivacyCost:
        """Read the privacy cost from a ledger entry."""
        return cls(**{item.name: entry[item.name] for item in fields(cls)})


@dataclass(frozen=True)
class Release:
    """Arrays that a client sends for a slice of a public dataset, with their metadata.

    Attributes:
        kind: Release kind, which determines the names, shapes and dtypes of the arrays.
        arrays: Arrays by name, as declared for the kind.
        transfer_id: Fingerprint of all texts in the public dataset.
        label_id: Fingerprint of the class names.
        row_range: Half-open range (start, stop) of the sample indices.
        mechanism: Description of the noise and encoding applied to the values.
        schema: Version of the release format.
        privacy_cost: Detailed privacy accounting.
        origin: ID of the noise draw or DP-trained teacher behind the values. Releases with the
            same origin are charged to the budget once. It is never sent to the server.
        applied_mechanism: Name of the mechanism that the values have already passed through. The
            gate requires it of masked arrays and statistics. It is never sent either.
        reveals: A step's description for the ledger. It comes from the local schedule.
    """

    kind: str
    arrays: Mapping[str, GenericArray]
    transfer_id: str
    label_id: str
    row_range: RowRange
    mechanism: str = "none"
    schema: int = SCHEMA_VERSION
    privacy_cost: PrivacyCost = PrivacyCost()
    origin: str = ""
    applied_mechanism: str = ""
    reveals: str = ""

    @property
    def payload_bytes(self) -> int:
        """Size of the array data in bytes, excluding names and message framing."""
        return sum(array.nbytes for array in self.arrays.values())


def check_header(
    release: Release, kind: str, transfer_id: str, label_id: str, row_range: RowRange
) -> None:
    """Raise ``ReleaseError`` unless a release's metadata matches the request.

    Args:
        release: The untrusted release.
        kind: The requested kind of release.
        transfer_id: Fingerprint of the public set.
        label_id: Fingerprint of the class names or vocabulary.
        row_range: The requested range of public samples.
    """
    check_field("schema", release.schema, SCHEMA_VERSION)
    check_field("kind", release.kind, kind)
    check_field("transfer_id", release.transfer_id, transfer_id)
    check_field("label_id", release.label_id, label_id)
    check_field("row_range", tuple(release.row_range), tuple(row_range))


def check_field(key: str, value: object, required: object) -> None:
    """Raise ``ReleaseError`` unless a field of a reply has the required value."""
    if value != required:
        raise ReleaseError(
            f"The reply's $key must be {required!r}, got $value.", key=key, value=value
        )


def malformed(key: str, cause: Exception) -> ReleaseError:
    """Create the error for a field that failed to parse, without echoing untrusted content."""
    return ReleaseError(
        "The reply's $key is malformed ($value).", key=key, value=type(cause).__name__
    )


def release_metadata(release: Release, request_id: str) -> dict[str, Scalar]:
    """Return the metadata sent with a release, including the ID of the matching request."""
    return {
        "kind": release.kind,
        "transfer_id": release.transfer_id,
        "label_id": release.label_id,
        "start": release.row_range[0],
        "stop": release.row_range[1],
        "mechanism": release.mechanism,
        "privacy_cost": _serialize_cost(release.privacy_cost),
        "schema": release.schema,
        "request_id": request_id,
    }


def _serialize_cost(cost: PrivacyCost) -> str:
    """Serialize a privacy cost as JSON, omitting fields that have their default value."""
    defaults = PrivacyCost().to_dict()
    changed = {key: value for key, value in cost.to_dict().items() if value != defaults[key]}
    return json.dumps(changed, sort_keys=True)

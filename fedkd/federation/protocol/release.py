"""Format and validation of releases: the data-dependent arrays that a client sends.

A release covers n consecutive samples of a public dataset with C classes:

=============  ========================  ================  =====================================
kind           arrays and shapes         dtype             values
=============  ========================  ================  =====================================
probabilities  probs (n, C)              float16, float32  class probabilities
               probs (n, C)              uint8             their quantized square roots
               probs, top (n, k)         uint8, uint16     the k largest, with class indices
               log_odds (n,), optional   float16, float32  open-set log odds, for instance weights
               class_prior (C,), ditto   float16, float32  class frequencies of the private data
statistic      bias (C,)                 float16, float32  class distribution on random inputs
subclasses     subclasses (n, C, S)      float16, float32  distribution over S subclasses per class
embeddings     embeddings (n, D), probs  float16, float32  input of the teacher's last layer
masked         masked (n, width)         uint32            masked input to secure aggregation
class_sums     sums (1, C · (1 + d))     int64             noisy class sizes and feature sums
topics         see :mod:`fedkd.federation.topics.release`, which also defines topic statistics
=============  ========================  ================  =====================================

All values are finite. Distributions are non-negative and sum to 1 within :data:`SIMPLEX_TOLERANCE`,
except that an all-zero row of probabilities marks a missing prediction. The client enforces its
policy and adds the privacy cost in ``clients/gate.py``; the server calls :func:`check_release`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import ConfigDict, Field

from fedkd._utils.array_checks import SIMPLEX_TOLERANCE
from fedkd._utils.arrays import Float64Array, GenericArray
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.encoding import check_quantized, is_quantized, prediction_mask

ReleaseKind = Literal[
    "probabilities",
    "embeddings",
    "subclasses",
    "topics",
    "statistic",
    "masked",
    "class_sums",
]
RowRange = tuple[int, int]
NonNegativeFloat = Annotated[float, Field(ge=0, allow_inf_nan=False, strict=True)]
JsonScalar = bool | int | float | str | None

SCHEMA_VERSION = 1
MAX_EMBEDDING_DIM = 4096
_DISTRIBUTIONS = ("probs", "bias", "subclasses", "class_prior")


@dataclass(frozen=True)
class PrivacyCost:
    """Differential privacy cost of a reply, and the client's cumulative epsilon including it.

    Attributes:
        mechanism: Name of the privacy mechanism, or "none".
        parameters: Parameters of the mechanism.
        unit: Privacy unit: "record", "client" or "document".
        delta: The δ at which epsilon is computed.
        event: Serialized privacy event of this reply, or None if it spends no budget.
        epsilon_spent: Cumulative ε, or None if there is no guarantee.
    """

    mechanism: Annotated[str, Field(max_length=100)] = "none"
    # Must be flat: deeply nested JSON from a peer would make the ledger unreadable.
    parameters: Mapping[str, JsonScalar | Sequence[JsonScalar]] = field(default_factory=dict)
    unit: Annotated[str, Field(pattern="^(record|client|document)$")] | None = None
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
        arrays: Arrays by name, as listed in the module docstring.
        transfer_id: Fingerprint of all texts in the public dataset.
        label_id: Fingerprint of the class names, or of the vocabulary for topic models.
        row_range: Half-open range (start, stop) of the sample indices.
        mechanism: Description of the noise and encoding applied to the values.
        schema: Version of the release format.
        privacy_cost: Detailed privacy accounting.
        origin: ID of the noise draw or DP-trained teacher behind the values. Releases with the
            same origin are charged to the budget once. It is never sent to the server.
    """

    kind: ReleaseKind
    arrays: Mapping[str, GenericArray]
    transfer_id: str
    label_id: str
    row_range: RowRange
    mechanism: str = "none"
    schema: int = SCHEMA_VERSION
    privacy_cost: PrivacyCost = PrivacyCost()
    origin: str = ""

    @property
    def payload_bytes(self) -> int:
        """Size of the array data in bytes, excluding names and message framing."""
        return sum(array.nbytes for array in self.arrays.values())


def check_release(
    release: Release,
    *,
    kind: ReleaseKind,
    transfer_id: str,
    label_id: str,
    row_range: RowRange,
    num_classes: int,
    columns: int = 0,
) -> None:
    """Validate a classification release's metadata, shapes, dtypes and values.

    The keyword arguments describe the request; ``columns`` is the number of subclasses per class.

    Raises:
        ReleaseError: On the first violation.
    """
    count = row_range[1] - row_range[0]
    shapes: dict[str, dict[str, tuple[int, ...]]] = {
        "probabilities": {"probs": (count, num_classes)},
        "statistic": {"bias": (num_classes,)},
        "subclasses": {"subclasses": (count, num_classes, columns)},
        "embeddings": {"embeddings": (count, _width(release)), "probs": (count, num_classes)},
    }
    optional = {"log_odds": (count,), "class_prior": (num_classes,)}
    shapes["probabilities"] |= {name: optional[name] for name in optional if name in release.arrays}
    names = set(shapes[kind])
    quantized = kind == "probabilities" and is_quantized(release.arrays)
    if quantized:
        names |= {"top"} & set(release.arrays)
    check_header(
        release,
        kind=kind,
        transfer_id=transfer_id,
        label_id=label_id,
        row_range=row_range,
        arrays=names,
    )
    if quantized:
        check_quantized(release.arrays, count, num_classes)
        del shapes[kind]["probs"]
    for name, shape in shapes[kind].items():
        array = release.arrays[name]
        if array.dtype.name not in SIMPLEX_TOLERANCE:
            message = f"$key must be {' or '.join(SIMPLEX_TOLERANCE)}, got $value."
            raise ReleaseError(message, key=f"{name}.dtype", value=array.dtype.name)
        check_field(f"{name}.shape", array.shape, shape)
        if (kind, name) == ("probabilities", "probs"):
            array = array[prediction_mask(array)]
        _check_values(name, array)


def check_header(
    release: Release,
    *,
    kind: ReleaseKind,
    transfer_id: str,
    label_id: str,
    row_range: RowRange,
    arrays: Set[str],
) -> None:
    """Raise ``ReleaseError`` unless a release's metadata and array names match the request."""
    check_field("schema", release.schema, SCHEMA_VERSION)
    check_field("kind", release.kind, kind)
    check_field("transfer_id", release.transfer_id, transfer_id)
    check_field("label_id", release.label_id, label_id)
    check_field("row_range", tuple(release.row_range), tuple(row_range))
    check_field("arrays", sorted(release.arrays), sorted(arrays))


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


def _width(release: Release) -> int:
    """Return the client-chosen embedding dimension, clamped to the allowed range."""
    array = release.arrays.get("embeddings")
    width = array.shape[1] if array is not None and array.ndim == 2 else 0
    return min(max(width, 1), MAX_EMBEDDING_DIM)


def _check_values(name: str, array: GenericArray) -> None:
    values: Float64Array = np.asarray(array, np.float64)
    if count := int((~np.isfinite(values)).sum()):
        raise ReleaseError("$key contains $value NaN or infinite values.", key=name, value=count)
    if name not in _DISTRIBUTIONS or not values.size:
        return
    tolerance = SIMPLEX_TOLERANCE[array.dtype.name]
    if (minimum := float(values.min())) < 0:
        raise ReleaseError("$key contains the negative value $value.", key=name, value=minimum)
    if (deviation := float(np.abs(values.sum(axis=-1) - 1).max())) > tolerance:
        message = f"Each row of $key must sum to 1 within {tolerance}, but one is off by $value."
        raise ReleaseError(message, key=name, value=deviation)

"""The release: the only value that leaves a client about its data, and the contract of its arrays.

A release answers for a slice of n rows of a public set, in their order. With C labels, its kind
decides which arrays it holds:

=============  ========================  ================  =====================================
kind           arrays and shapes         dtype             values
=============  ========================  ================  =====================================
probabilities  probs (n, C)              float16, float32  the teacher's label distribution
               probs (n, C)              uint8             its square roots in bytes
               probs, top (n, k)         uint8, uint16     the k largest roots, and whose they are
statistic      bias (C,)                 float16, float32  label distribution without content
domain         ratios (n,)               float16, float32  how much likelier rows are among its own
subclasses     subclasses (n, C, S)      float16, float32  distribution over S subclasses of a label
embeddings     embeddings (n, D), probs  float16, float32  input of the teacher's last layer, finite
masked         masked (n, C + 1)         uint32            nothing, before all clients' are summed
topics         see :mod:`fedkd.topics.protocol.release`, also for its kinds of statistic
=============  ========================  ================  =====================================

Distributions are finite, not negative, and sum to 1 within :data:`SIMPLEX_TOLERANCE`; a row of
zeros among probabilities is one that the teacher has no answer for. Codes are
those of :mod:`fedkd.protocol.encoding`. The client's gate (``clients/gate.py``) applies its policy
and fills in what the release costs; the server's stores check it again with :func:`check_release`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import ConfigDict, Field

from fedkd._utils.arrays import Float64Array, GenericArray
from fedkd.errors import rejected
from fedkd.protocol.encoding import check_quantized, is_quantized, prediction_mask

ReleaseKind = Literal[
    "probabilities",
    "embeddings",
    "subclasses",
    "topics",
    "statistic",
    "domain",
    "masked",
]
RowRange = tuple[int, int]
NonNegativeFloat = Annotated[float, Field(ge=0, allow_inf_nan=False, strict=True)]
JsonScalar = bool | int | float | str | None

SCHEMA_VERSION = 1
MAX_EMBEDDING_DIM = 4096
SIMPLEX_TOLERANCE = {"float32": 1e-4, "float16": 4e-3}
_DISTRIBUTIONS = ("probs", "bias", "subclasses")


@dataclass(frozen=True)
class PrivacyCost:
    """What a reply costs in privacy, and what all replies of the client have cost with it.

    Attributes:
        mechanism: what protects the values; "none" where nothing does.
        parameters: the mechanism's settings by name.
        unit: whom the guarantee protects: "record", "client" or "document".
        delta: the δ at which the two epsilons hold.
        event: the privacy event that this reply newly spends, as plain values. None for nothing.
        epsilon_rdp: running total by Renyi composition. None where nothing is guaranteed.
        epsilon_pld: running total by privacy loss distributions. None also where too dear.
    """

    mechanism: Annotated[str, Field(max_length=100)] = "none"
    # Flat, for a peer's text that nests too deeply would stand in a ledger and never be read again.
    parameters: Mapping[str, JsonScalar | Sequence[JsonScalar]] = field(default_factory=dict)
    unit: Annotated[str, Field(pattern="^(record|client|document)$")] | None = None
    delta: NonNegativeFloat | None = None
    event: Mapping[str, Any] | None = None
    epsilon_rdp: NonNegativeFloat | None = None
    epsilon_pld: NonNegativeFloat | None = None
    # What a peer writes is held against these types.
    __pydantic_config__: ClassVar = ConfigDict(extra="forbid")

    def to_dict(self) -> dict[str, Any]:
        """Return the account as plain values, in one order."""
        return {item.name: getattr(self, item.name) for item in fields(self)}

    @classmethod
    def from_entry(cls, entry: Mapping[str, Any]) -> PrivacyCost:
        """Return the account that stands in a ledger's entry."""
        return cls(**{item.name: entry[item.name] for item in fields(cls)})


@dataclass(frozen=True)
class Release:
    """What a client returns for a slice of a public set.

    Attributes:
        kind: decides names, shapes and dtypes of the arrays.
        arrays: the values, by the names in the table above.
        transfer_id: fingerprint of the whole public set, its texts in order.
        label_id: fingerprint of the label list, or of the vocabulary of topic models.
        row_range: the slice answered, from its first row up to, not including, its second number.
        mechanism: what was done to the values before they left, in words.
        epsilon_spent: what all releases so far guarantee. None: nothing.
        schema: version of this contract.
        privacy_cost: the cost in full.
        origin: names the noise in the values, or the teacher that was trained with noise: what has
            the same origin is paid for once. It never leaves the client.
    """

    kind: ReleaseKind
    arrays: Mapping[str, GenericArray]
    transfer_id: str
    label_id: str
    row_range: RowRange
    mechanism: str = "none"
    epsilon_spent: float | None = None
    schema: int = SCHEMA_VERSION
    privacy_cost: PrivacyCost = PrivacyCost()
    origin: str = ""

    @property
    def payload_bytes(self) -> int:
        """Bytes of the arrays alone, without names and framing."""
        return sum(array.nbytes for array in self.arrays.values())


def fingerprint(items: Iterable[str]) -> str:
    """Return the sha256 of an ordered list of strings, each preceded by its length."""
    digest = hashlib.sha256()
    for item in items:
        data = item.encode("utf-8")
        digest.update(len(data).to_bytes(8, "big"))
        digest.update(data)
    return digest.hexdigest()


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
    """Check that a release is what was asked for, down to its values.

    Args:
        release: what came.
        kind: the kind asked for, any but "topics".
        transfer_id: fingerprint of the public set asked about.
        label_id: fingerprint of the label list.
        row_range: the slice asked for.
        num_classes: number of labels, C.
        columns: number of subclasses per label, S.
    Raises:
        ReleaseError: naming the first thing that is otherwise.
    """
    count = row_range[1] - row_range[0]
    shapes: dict[str, dict[str, tuple[int, ...]]] = {
        "probabilities": {"probs": (count, num_classes)},
        "statistic": {"bias": (num_classes,)},
        "domain": {"ratios": (count,)},
        "subclasses": {"subclasses": (count, num_classes, columns)},
        "embeddings": {"embeddings": (count, _width(release)), "probs": (count, num_classes)},
        "masked": {"masked": (count, num_classes + 1)},
    }
    names = set(shapes[kind])
    coded = kind == "probabilities" and is_quantized(release.arrays)
    if coded:
        names |= {"top"} & set(release.arrays)
    check_header(
        release,
        kind=kind,
        transfer_id=transfer_id,
        label_id=label_id,
        row_range=row_range,
        arrays=names,
    )
    if coded:
        check_quantized(release.arrays, count, num_classes)
        return
    for name, shape in shapes[kind].items():
        array = release.arrays[name]
        allowed = ("uint32",) if kind == "masked" else tuple(SIMPLEX_TOLERANCE)
        if array.dtype.name not in allowed:
            raise rejected(f"{name}.dtype", array.dtype.name, f"be {' or '.join(allowed)}")
        if array.shape != shape:
            raise rejected(f"{name}.shape", array.shape, f"equal {shape}")
        if kind == "probabilities":
            array = array[prediction_mask(array)]
        if kind != "masked":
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
    """Check everything about a release but the values of its arrays.

    Args:
        release: what came.
        kind: the kind asked for.
        transfer_id: fingerprint of the public set asked about.
        label_id: fingerprint of the label list, or of the vocabulary.
        row_range: the slice asked for.
        arrays: names of the arrays that it must hold.

    Raises:
        ReleaseError: naming the first thing that is otherwise.
    """
    for name, value, due in (
        ("schema", release.schema, SCHEMA_VERSION),
        ("kind", release.kind, kind),
        ("transfer_id", release.transfer_id, transfer_id),
        ("label_id", release.label_id, label_id),
        ("row_range", tuple(release.row_range), tuple(row_range)),
        ("arrays", sorted(release.arrays), sorted(arrays)),
    ):
        if value != due:
            raise rejected(name, value, f"equal {due!r}")


def _width(release: Release) -> int:
    """Return the width that the embeddings have, kept within bounds: the server knows no other."""
    array = release.arrays.get("embeddings")
    width = array.shape[1] if array is not None and array.ndim == 2 else 0
    return min(max(width, 1), MAX_EMBEDDING_DIM)


def _check_values(name: str, array: GenericArray) -> None:
    values: Float64Array = np.asarray(array, np.float64)
    if not np.isfinite(values).all():
        raise rejected(f"{name}: non-finite values", int((~np.isfinite(values)).sum()), "be 0")
    if name == "ratios" and values.size and not (values.min() >= 0 and values.any()):
        raise rejected("ratios: smallest value", float(values.min()), "be at least 0, not all 0")
    if name not in _DISTRIBUTIONS or not values.size:
        return
    tolerance = SIMPLEX_TOLERANCE[array.dtype.name]
    low, off = float(values.min()), float(np.abs(values.sum(axis=-1) - 1).max())
    if low < 0 or off > tolerance:
        subject = f"{name}: smallest value and largest |sum - 1|"
        raise rejected(subject, (low, off), f"lie on the simplex within {tolerance}")

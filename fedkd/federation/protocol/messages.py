"""Convert protocol messages to and from Flower records.

A request is a record of scalars. A reply is a release (arrays with metadata), client-level metrics,
a description (a record of scalars) or a refusal.
"""

import json
import math
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from pydantic import TypeAdapter

from fedkd._utils.logs import is_plain_text, is_printable
from fedkd.errors import (
    DeployError,
    FedkdError,
    LedgerError,
    PolicyError,
    ReleaseError,
    shareable_error,
)
from fedkd.federation.protocol.compression import decompress_request
from fedkd.federation.protocol.fields import Fields, Scalar
from fedkd.federation.protocol.release import (
    ARRAYS,
    METADATA,
    PrivacyCost,
    Release,
    check_field,
    malformed,
    release_metadata,
)
from fedkd.federation.protocol.request_fields import CheckedFields

Metrics = dict[str, float]
MAX_ID_LENGTH = 512
MAX_REQUEST_BYTES = 2**29  # A deployed client has already applied its own `max_message_mb`.
REQUEST = "request"
REFUSAL = "refusal"
# Errors of these types never describe private data, so their text may leave a client.
DISCLOSED_ERRORS = (PolicyError, ReleaseError, LedgerError, DeployError)
REPLY_LOST = 4  # Flower's error code for a reply that has expired
PROCESS_DIED = 8  # Flower's error code for a ClientApp that crashed
METRICS = "metrics"
ROUND = "round_number"  # request field, omitted in the first round
DESCRIPTION = "description"
_COST_ADAPTER = TypeAdapter(PrivacyCost)
_FIELD = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,63}")
# Only this numeric .npy header is accepted, so a peer can never have an expression evaluated.
_NPY_HEADER = re.compile(
    rb"\x93NUMPY\x01\x00(?P<length>..)\{'descr': '(?P<dtype>[<|](?:f[248]|[iu][1248]))', "
    rb"'fortran_order': (?:False|True), 'shape': \((?P<shape>[0-9, ]{0,200})\), \} *\n",
    re.DOTALL,
)


def request_content(fields: Fields) -> RecordDict:
    """Build a request from named scalar fields."""
    return RecordDict({REQUEST: ConfigRecord(dict(fields))})


def parse_request(content: RecordDict) -> dict[str, Scalar]:
    """Return the scalar fields of a request, which may be compressed.

    Raises:
        ReleaseError: If a compressed field is corrupt or too large, a field has unexpected bytes,
            or the ID is too long.
    """
    content = decompress_request(content, MAX_REQUEST_BYTES)
    # Refuse stray bytes before anything formats them, which can take four times their size.
    fields = dict(CheckedFields(_scalars(content.config_records[REQUEST]), known={}))
    if len(str(fields.get("request_id"))) > MAX_ID_LENGTH:  # It is copied into the ledger.
        raise ReleaseError(f"$key is longer than {MAX_ID_LENGTH} characters.", key="request_id")
    return fields


def max_reply_bytes(content: RecordDict) -> float:
    """Return the maximum size in bytes of the reply to a request."""
    return float(_scalars(content.config_records[REQUEST])["limit"])


@dataclass(frozen=True)
class Failure:
    """The description of a failed request, as sent in a refusal and logged in ``events.jsonl``.

    Attributes:
        reason: The human-readable explanation.
        error: The name of the exception class, such as ``"BudgetError"``.
        key: The error's key. Its ``value`` field is never sent.
        code: The error's code.
        detail: A simulated client's full message, which is kept out of ``events.jsonl``.
    """

    reason: str
    error: str | None = None
    key: str | None = None
    code: str | None = None
    detail: str | None = None

    @classmethod
    def from_error(cls, error: FedkdError) -> Failure:
        """Describe an error without any path, and with its message only if that is disclosed."""
        name = type(error).__name__
        first = error.flatten()[0]
        reason = shareable_error(error)
        if isinstance(error, DISCLOSED_ERRORS):
            reason = f"{name}: {error.without_paths()}"
        return cls(reason, name, first.key, first.code)


def refusal_content(failure: Failure) -> RecordDict:
    """Build the reply with which a client refuses a request."""
    fields = {name: text for name, text in asdict(failure).items() if text is not None}
    return RecordDict({REFUSAL: ConfigRecord(fields)})


def read_refusal(content: RecordDict) -> Failure | None:
    """Return the refusal in a reply, or None if the client did not refuse."""
    if REFUSAL not in content.config_records:
        return None
    fields = {name: str(value) for name, value in content.config_records[REFUSAL].items()}
    reason = fields.get("reason", "no reason given")
    return Failure(reason, *map(fields.get, ("error", "key", "code", "detail")))


def check_reply(content: RecordDict) -> None:
    """Validate the structure of an untrusted reply (other than a refusal) before parsing it.

    Names must be identifiers, numbers finite and strings printable. Each array must have the size
    declared in its header, so that a peer cannot force a large allocation.

    Raises:
        ReleaseError: On the first violation.
    """
    layouts: tuple[dict[str, type], ...] = (
        {METRICS: MetricRecord},
        {DESCRIPTION: ConfigRecord},
        {ARRAYS: ArrayRecord, METADATA: ConfigRecord},
    )
    if {name: type(record) for name, record in content.items()} not in layouts:
        message = "A reply must hold metrics, a description or arrays, got Flower records $value."
        raise ReleaseError(message, key="records", value=sorted(content)[:5])
    for record in content.values():
        for name, value in record.items():
            if not _FIELD.fullmatch(name):
                raise ReleaseError(
                    "$value is not a valid field name.", key="name", value=name[:100]
                )
            if isinstance(value, Array):
                _check_array(name, value)
            elif isinstance(value, bool) or not isinstance(value, int | float | str):
                kind = type(value).__name__
                raise ReleaseError(
                    "$key must be a number or string, got $value.", key=name, value=kind
                )
            elif isinstance(value, str) and not is_printable(value):
                raise ReleaseError("$key is not printable: $value.", key=name, value=value[:100])
            elif isinstance(value, float) and not math.isfinite(value):
                raise ReleaseError("$key must be finite, got $value.", key=name, value=value)


def _check_array(name: str, array: Array) -> None:
    """Check that an array's data, .npy header and Flower metadata are consistent."""
    header = _NPY_HEADER.match(array.data)
    if header is None or header.end() != 10 + int.from_bytes(header["length"], "little"):
        raise ReleaseError("$key is not a numeric array in .npy format.", key=name)
    dtype = np.dtype(header["dtype"].decode())
    shape = tuple(map(int, re.findall(rb"\d+", header["shape"])))
    declared = (dtype.name, shape, math.prod(shape) * dtype.itemsize)
    actual = (array.dtype, array.shape, len(array.data) - header.end())
    if actual != declared:
        message = (
            f"$key has dtype, shape and byte count $value, but its header declares {declared}."
        )
        raise ReleaseError(message, key=name, value=actual)


def release_content(release: Release, request_id: str) -> RecordDict:
    """Pack a client's outgoing arrays and their metadata into Flower records."""
    metadata = release_metadata(release, request_id)
    arrays = {name: Array(array) for name, array in release.arrays.items()}
    return RecordDict({ARRAYS: ArrayRecord(arrays), METADATA: ConfigRecord(dict(metadata))})


def parse_release(content: RecordDict, request_id: str) -> Release:
    """Parse a release; raise ``ReleaseError`` if it is malformed or replies to another request."""
    names = sorted(content.keys())
    if names != sorted((ARRAYS, METADATA)):
        raise ReleaseError("Expected arrays and metadata, got $value.", key="records", value=names)
    try:
        metadata = content.config_records[METADATA]
        reply_id = str(metadata["request_id"])
        release = Release(
            kind=str(metadata["kind"]),
            arrays={name: array.numpy() for name, array in content.array_records[ARRAYS].items()},
            transfer_id=str(metadata["transfer_id"]),
            label_id=str(metadata["label_id"]),
            row_range=(int(str(metadata["start"])), int(str(metadata["stop"]))),
            mechanism=str(metadata["mechanism"]),
            schema=int(str(metadata["schema"])),
            privacy_cost=_parse_cost(str(metadata["privacy_cost"])),
        )
    except (KeyError, ValueError, TypeError) as error:
        raise malformed("release", error) from error
    check_field("request_id", reply_id, request_id)
    return release


def _parse_cost(text: str) -> PrivacyCost:
    try:
        values = json.loads(text)
        json.dumps(values, allow_nan=False)
        _COST_ADAPTER.validate_python(values)
        cost = PrivacyCost(**values)
        _check_parameters(cost.parameters)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise malformed("privacy_cost", error) from error
    return cost


def _check_parameters(parameters: Mapping[str, Any]) -> None:
    """Require numbers in the parameters that reports quote, and plain text in the others."""
    if "num_honest" in parameters:
        counts = map(parameters.get, ("num_honest", "num_colluding", "min_survivors"))
        if not all(isinstance(count, int) for count in counts):
            raise TypeError("the trust in other clients is not given as counts")
    epsilon = parameters.get("epsilon_unmasked")
    if epsilon is not None and not math.isfinite(epsilon):
        raise ValueError("epsilon is not finite")
    for name, value in parameters.items():
        if not (name.isidentifier() and is_plain_text(str(value))):
            raise ValueError("a parameter has markup")


def description_content(fields: Fields) -> RecordDict:
    """Build a reply of scalar fields, such as a client's name and dataset size."""
    return RecordDict({DESCRIPTION: ConfigRecord(dict(fields))})


def parse_description(content: RecordDict) -> dict[str, Scalar]:
    """Return a reply's scalar fields, such as the client's name; empty for other reply types."""
    return _scalars(content.config_records.get(DESCRIPTION, ConfigRecord()))


def metrics_content(metrics: Metrics) -> RecordDict:
    """Build a reply that contains client-level metrics."""
    return RecordDict({METRICS: MetricRecord(dict(metrics))})


def parse_metrics(content: RecordDict) -> Metrics:
    """Parse a metrics reply; raise ``ReleaseError`` for any other reply."""
    if list(content.keys()) != [METRICS]:
        message = "The reply must contain only metrics, got records $value."
        raise ReleaseError(message, key="reply", value=sorted(content))
    try:
        return {key: float(str(value)) for key, value in content.metric_records[METRICS].items()}
    except (KeyError, ValueError) as error:  # wrong record type, or list-valued metrics
        raise malformed("metrics", error) from error


def get_metric_names(content: RecordDict) -> list[str]:
    """Return the sorted field names in a client reply's Flower metric and config records."""
    names = [name for record in content.metric_records.values() for name in record]
    return sorted(names + [name for record in content.config_records.values() for name in record])


def _scalars(record: ConfigRecord) -> dict[str, Scalar]:
    return {key: value for key, value in record.items() if isinstance(value, Scalar)}

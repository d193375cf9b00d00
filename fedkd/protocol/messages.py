"""Everything that crosses the boundary, as Flower records.

A request is a record of plain scalars. A reply is one of four: a release (arrays and facts about
them), figures about the whole client, a description of plain scalars, or a refusal with its reason.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from pydantic import TypeAdapter

from fedkd.errors import FedkdError, rejected
from fedkd.protocol.release import PrivacyCost, Release, ReleaseKind

Scalar = int | float | str
Fields = Mapping[str, Scalar]
Metrics = dict[str, float]
REQUEST = "request"
REFUSAL = "refusal"
METRICS = "metrics"
ROUND = "round_number"  # field of a request, in all rounds but the first
REFUSED = "refused"  # why a client learns nothing from a digest
REFUSED_KEY, REFUSED_CODE = "refused_key", "refused_code"
DESCRIPTION = "description"
ARRAYS = "release.arrays"
METADATA = "release.metadata"
_NO_EPSILON = "none"
_ACCOUNT = TypeAdapter(PrivacyCost)
_FIELD = re.compile(r"[A-Za-z][A-Za-z0-9_]{0,63}")
# What numpy writes before numbers; nothing else is ever read, and no Python expression evaluated.
_NPY_HEADER = re.compile(
    rb"\x93NUMPY\x01\x00(?P<length>..)\{'descr': '(?P<dtype>[<|](?:f[248]|[iu][1248]))', "
    rb"'fortran_order': (?:False|True), 'shape': \((?P<shape>[0-9, ]{0,200})\), \} *\n",
    re.DOTALL,
)


def request_content(fields: Fields) -> RecordDict:
    """Return a request: plain scalars by name."""
    return RecordDict({REQUEST: ConfigRecord(dict(fields))})


def parse_request(content: RecordDict) -> dict[str, Scalar]:
    """Return the scalars of a request."""
    return _scalars(_config(content, REQUEST))


def max_reply_bytes(content: RecordDict) -> float:
    """Return the maximum size in bytes of the reply to a request."""
    return float(parse_request(content)["limit"])


@dataclass(frozen=True)
class Failure:
    """The description of a failed request, as sent in a refusal and logged in ``events.jsonl``.

    Attributes:
        reason: The explanation for people.
        error: The name of the exception class, such as ``"BudgetError"``.
        key: The error's key. Its ``value`` field is never sent.
        code: The error's code.
    """

    reason: str
    error: str | None = None
    key: str | None = None
    code: str | None = None

    @classmethod
    def from_error(cls, error: FedkdError) -> Failure:
        """Describe an error whose message is safe to disclose."""
        name, first = type(error).__name__, error.flatten()[0]
        return cls(f"{name}: {error}", name, first.key, first.code)


def refusal_content(failure: Failure) -> RecordDict:
    """Build the reply with which a client refuses a request."""
    fields = {name: text for name, text in asdict(failure).items() if text is not None}
    return RecordDict({REFUSAL: ConfigRecord(fields)})


def read_refusal(content: RecordDict) -> Failure | None:
    """Return the refusal in a reply, or None if the client did not refuse."""
    if REFUSAL not in content.config_records:
        return None
    fields = {name: str(value) for name, value in _config(content, REFUSAL).items()}
    reason = fields.get("reason", "no reason given")
    return Failure(reason, fields.get("error"), fields.get("key"), fields.get("code"))


def refusal_reason(content: RecordDict) -> str | None:
    """Return the text of the refusal in a reply, or None if the client did not refuse."""
    refusal = read_refusal(content)
    return None if refusal is None else refusal.reason


def check_reply(content: RecordDict) -> None:
    """Check what holds for every reply that is no refusal, before anything of it is read.

    It is figures, a description or a release, with plain names, finite numbers and printable texts,
    and an array has as many bytes as its header says, so that none is allocated in vain. Raises
    :class:`~fedkd.errors.ReleaseError` naming the first thing that is otherwise.
    """
    forms: tuple[dict[str, type], ...] = (
        {METRICS: MetricRecord},
        {DESCRIPTION: ConfigRecord},
        {ARRAYS: ArrayRecord, METADATA: ConfigRecord},
    )
    if {name: type(record) for name, record in content.items()} not in forms:
        raise rejected("records", sorted(content)[:5], "be figures, a description or a release")
    for record in content.values():
        for name, value in record.items():
            if not _FIELD.fullmatch(name):
                raise rejected("name", name[:100], "be a plain word")
            if isinstance(value, Array):
                _check_array(name, value)
            elif isinstance(value, bool) or not isinstance(value, int | float | str):
                raise rejected(name, type(value).__name__, "be a number or a text")
            elif isinstance(value, str) and not value.isprintable():
                raise rejected(name, value[:100], "be printable")
            elif isinstance(value, float) and not math.isfinite(value):
                raise rejected(name, value, "be finite")


def _check_array(name: str, array: Array) -> None:
    """Raise unless the bytes of an array are those that its header and its record announce."""
    header = _NPY_HEADER.match(array.data)
    if header is None or header.end() != 10 + int.from_bytes(header["length"], "little"):
        raise rejected(name, "other bytes", "be an array of numbers as numpy writes it")
    dtype = np.dtype(header["dtype"].decode())
    shape = tuple(map(int, re.findall(rb"\d+", header["shape"])))
    due = (dtype.name, shape, math.prod(shape) * dtype.itemsize)
    form = (array.dtype, array.shape, len(array.data) - header.end())
    if form != due:
        raise rejected(f"{name}: dtype, shape and bytes", form, f"equal {due}, as in its header")


def release_metadata(release: Release, request_id: str) -> dict[str, Scalar]:
    """Return what travels beside the arrays of a release, tied to the request that it answers."""
    epsilon = _NO_EPSILON if release.epsilon_spent is None else repr(release.epsilon_spent)
    return {
        "kind": release.kind,
        "transfer_id": release.transfer_id,
        "label_id": release.label_id,
        "start": release.row_range[0],
        "stop": release.row_range[1],
        "mechanism": release.mechanism,
        "epsilon_spent": epsilon,
        "privacy_cost": _account_text(release.privacy_cost),
        "schema": release.schema,
        "request_id": request_id,
    }


def release_content(release: Release, request_id: str) -> RecordDict:
    """Return a release as Flower records."""
    facts = release_metadata(release, request_id)
    arrays = {name: Array(array) for name, array in release.arrays.items()}
    return RecordDict({ARRAYS: ArrayRecord(arrays), METADATA: ConfigRecord(dict(facts))})


def parse_release(content: RecordDict, request_id: str) -> Release:
    """Return the release in a reply.

    Raises :class:`~fedkd.errors.ReleaseError` where records are missing, unknown or answer another
    request.
    """
    names = sorted(content.keys())
    if names != sorted((ARRAYS, METADATA)):
        raise rejected("records", names, "be a release")
    try:
        facts = _config(content, METADATA)
        epsilon = str(facts["epsilon_spent"])
        answered_id = str(facts["request_id"])
        kind: ReleaseKind = str(facts["kind"])  # type: ignore[assignment]  # intakes check it
        release = Release(
            kind=kind,
            arrays={name: array.numpy() for name, array in content.array_records[ARRAYS].items()},
            transfer_id=str(facts["transfer_id"]),
            label_id=str(facts["label_id"]),
            row_range=(int(str(facts["start"])), int(str(facts["stop"]))),
            mechanism=str(facts["mechanism"]),
            epsilon_spent=None if epsilon == _NO_EPSILON else float(epsilon),
            schema=int(str(facts["schema"])),
            privacy_cost=_account(str(facts["privacy_cost"])),
        )
    except (KeyError, ValueError, TypeError) as error:
        raise rejected("release", type(error).__name__, "decode") from error
    if release.epsilon_spent is not None and not 0 <= release.epsilon_spent < math.inf:
        raise rejected("epsilon_spent", release.epsilon_spent, "be at least 0")
    if answered_id != request_id:
        raise rejected("request_id", answered_id, f"equal {request_id!r}")
    return release


def _account_text(account: PrivacyCost) -> str:
    """Return a cost as JSON, without what is as in a release that costs and guarantees nothing."""
    usual = PrivacyCost().to_dict()
    unusual = {key: value for key, value in account.to_dict().items() if value != usual[key]}
    return json.dumps(unusual, sort_keys=True)


def _account(text: str) -> PrivacyCost:
    """Return what a release costs; raises a ReleaseError for what no client writes."""
    try:
        values = json.loads(text)
        json.dumps(values, allow_nan=False)
        _ACCOUNT.validate_python(values)
        return PrivacyCost(**values)
    except (TypeError, ValueError, RecursionError) as error:
        raise rejected(
            "privacy_cost", type(error).__name__, "be one that a client writes"
        ) from error


def description_content(fields: Fields) -> RecordDict:
    """Return a reply in which a client describes itself."""
    return RecordDict({DESCRIPTION: ConfigRecord(dict(fields))})


def parse_description(content: RecordDict) -> dict[str, Scalar]:
    """Return what a client said of itself; empty where the reply is no description."""
    if DESCRIPTION not in content.config_records:
        return {}
    return _scalars(_config(content, DESCRIPTION))


def metrics_content(metrics: Metrics) -> RecordDict:
    """Return a reply of figures about the whole client."""
    return RecordDict({METRICS: MetricRecord(dict(metrics))})


def parse_metrics(content: RecordDict) -> Metrics:
    """Return the figures of a reply; raises a ReleaseError where it holds none."""
    if list(content.keys()) != [METRICS]:
        raise rejected("reply", sorted(content), "be figures")
    try:
        return {key: float(str(value)) for key, value in content.metric_records[METRICS].items()}
    except (KeyError, ValueError) as error:  # records of another kind, or lists of figures
        raise rejected("metrics", type(error).__name__, "decode") from error


def get_metric_names(content: RecordDict) -> list[str]:
    """Return the names of the figures in a reply that holds no release."""
    return sorted(
        name
        for records in (content.metric_records, content.config_records)
        for record in records.values()
        for name in record
    )


def _scalars(record: ConfigRecord) -> dict[str, Scalar]:
    return {key: value for key, value in record.items() if isinstance(value, int | float | str)}


def _config(content: RecordDict, name: str) -> ConfigRecord:
    record: ConfigRecord = content.config_records[name]
    return record

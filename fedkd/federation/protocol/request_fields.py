"""Every field of a request that a client reads, and what keeps the server from tuning it.

The server is untrusted, so a field must not be a free parameter of what a client reveals. A test
fails if client code reads a field that is missing here. To add one, choose its :data:`Binding` and
enforce that in the handler, before any private data is read. Clients ignore all other fields.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NoReturn

from fedkd.errors import ReleaseError
from fedkd.federation.protocol.fields import Fields, Scalar

Binding = Literal["bookkeeping", "selector", "derived", "pinned", "authenticated"]
"""A client's constraint on a request field.

- "bookkeeping": no released value depends on it.
- "selector": it chooses among the releases that the approved job allows.
- "derived": the client computes it from its policy, the job and the roster, and refuses any other.
- "pinned": the server chooses it, so it needs the operator's consent, and is fixed on first use.
- "authenticated": it relays messages of other clients, which the client verifies.
"""


@dataclass(frozen=True)
class RequestField:
    """The type of a request field, how it is limited, and the check that enforces the limit."""

    type: type[object]
    binding: Binding
    check: str


REQUEST_FIELDS: Mapping[str, RequestField] = {
    "request_id": RequestField(str, "bookkeeping", "bounded length; noise never depends on it"),
    "attempt": RequestField(int, "bookkeeping", "only seeds the faults of a simulation"),
    "ledger_number": RequestField(int, "derived", "an entry of the client's own ledger"),
    "ledger_hash": RequestField(str, "derived", "the hash of that entry"),
    "round_number": RequestField(int, "selector", "a round of the job"),
    # Predictions.
    "transfer_id": RequestField(str, "derived", "the fingerprint of the client's copy of the set"),
    "start": RequestField(int, "selector", "within the set; noisy ranges cannot overlap"),
    "stop": RequestField(int, "selector", "as for start"),
    "generator": RequestField(bytes, "pinned", "one per run; it cannot choose its own draws"),
    # Statistics. Their parameters are pinned too; see `Statistic.parameter_names`.
    "budget_share": RequestField(float, "pinned", "one split per run; all cost the same"),
    # Steps. Their inputs arrive in chunks, like the student for federated evaluation.
    "step": RequestField(str, "selector", "a step of the schedule that the client's policy admits"),
    "input": RequestField(str, "selector", "an input of such a step"),
    "input_round": RequestField(int, "selector", "as for input"),
    "inputs": RequestField(str, "derived", "the hash of the step, its inputs, queries and total"),
    "total_samples": RequestField(int, "pinned", "one per round; derived in a secure sum"),
    # Federated evaluation.
    "block": RequestField(bytes, "pinned", "one student per run, and one value per input"),
    "size": RequestField(int, "pinned", "as for block, and bounded"),
    "sha256": RequestField(str, "derived", "the hash of the received weights"),
    "structure": RequestField(str, "derived", "the architecture of the job's student"),
    "nesting": RequestField(bytes, "pinned", "as for block; ignored under DP"),
    # Secure aggregation.
    "terms": RequestField(str, "derived", "see TERM_SETTINGS; all members sign the same terms"),
    "keys": RequestField(str, "authenticated", "signed with the roster's keys"),
    "shares": RequestField(str, "authenticated", "encrypted by their senders"),
    "participants": RequestField(str, "authenticated", "confirmed by all who remain"),
    "survivors": RequestField(str, "authenticated", "as for participants"),
}

TERM_SETTINGS: Mapping[str, RequestField] = {
    "weights": RequestField(str, "derived", "the job's weighting scheme"),
    "prior_strength": RequestField(float, "derived", "the job's prior correction"),
    "sizes": RequestField(
        str, "authenticated", "each client checks its own, and the roster's caps"
    ),
    "server_size": RequestField(int, "pinned", "only if the job has a server teacher, and bounded"),
    "total_samples": RequestField(float, "derived", "computed from the sizes"),
    "precision": RequestField(float, "pinned", "within a limit; the client's own sums must fit"),
    "noise_multiplier": RequestField(float, "derived", "at least what the client's budget needs"),
    "transfer_id": RequestField(str, "derived", "the fingerprint of the client's own draw"),
    "inputs": RequestField(str, "derived", "the hash of the step, its inputs, queries and total"),
    "history": RequestField(str, "derived", "the same for the steps whose state it inherits"),
}
"""The same for the ``settings`` in the terms of a secure aggregation."""

# The projection is a parameter of class sums. Other statistics expect only numbers and strings.
_BINARY_FIELDS = {"block", "generator", "nesting", "projection"}


class CheckedFields(dict[str, Scalar]):
    """The fields of an untrusted request. A wrong type or a missing field is a protocol error.

    Other exceptions would count as failures on private data, of which a client allows only a few.

    Args:
        fields: The fields as received.
        known: The declarations to check them against.

    Raises:
        ReleaseError: If a known field has the wrong type, or any field has unexpected bytes.
            Reading a missing field raises it too.
    """

    def __init__(self, fields: Fields, known: Mapping[str, RequestField] = REQUEST_FIELDS) -> None:
        super().__init__(fields)
        for name in known.keys() & fields.keys():
            expected = known[name].type
            if not _has_type(fields[name], expected):
                message = f"The request's $key is not a valid {expected.__name__}."
                raise ReleaseError(message, key=name, code="invalid_field")
        if any(isinstance(fields[name], bytes) for name in fields.keys() - _BINARY_FIELDS):
            raise ReleaseError(
                "The $key has an unknown binary field.", key="request", code="invalid_field"
            )

    def __missing__(self, name: str) -> NoReturn:
        raise ReleaseError("The request lacks the field $key.", key=name, code="missing_field")


def _has_type(value: Scalar, expected: type[object]) -> bool:
    if expected is float:
        return isinstance(value, int | float) and math.isfinite(value)
    return isinstance(value, expected)

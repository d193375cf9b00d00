"""The kinds of request that the server can send to a client, and their properties.

A client's gate (``clients/gate.py``), the ledgers, secure aggregation and the server all look up
requests in ``REQUESTS``. A new :class:`~fedkd.federation.algorithm.Algorithm` needs no new kind:
"send" delivers any of its inputs, and "step" runs any step of its schedule.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from fedkd.federation.releases import replies
from fedkd.federation.releases.base import Declaration

SEND = "train.send"
STEP = "train.step"
RequestKind = Literal["describe", "send", "step", "secagg_keys", "secagg_shares", "secagg_unmask"]


@dataclass(frozen=True)
class RequestSpec:
    """The properties of one kind of server request.

    Attributes:
        message_types: Flower message types that carry the request.
        releases: Declarations of the possible replies. The client refuses to send any other.
        spends_budget: Whether new replies can spend privacy budget and count as queries.
    """

    message_types: tuple[str, ...]
    releases: tuple[type[Declaration], ...] = ()
    spends_budget: bool = False

    @property
    def scalar_reply(self) -> type[replies.ScalarReply] | None:
        """The declaration of the reply if it has no arrays, or else None."""
        scalars = (kind for kind in self.releases if issubclass(kind, replies.ScalarReply))
        return next(scalars, None)


REQUESTS: Mapping[RequestKind, RequestSpec] = {
    "describe": RequestSpec(("query.describe",), (replies.Description,)),
    "send": RequestSpec((SEND,), (replies.InputReceipt,)),
    "step": RequestSpec((STEP,), spends_budget=True),  # Each step declares its own replies.
    # The handshake of secure aggregation.
    "secagg_keys": RequestSpec(("query.secagg_keys",), (replies.PublicKeys,)),
    "secagg_shares": RequestSpec(
        ("query.secagg_shares", "query.secagg_confirm"), (replies.EncryptedShares,)
    ),
    "secagg_unmask": RequestSpec(("query.secagg_unmask",), (replies.RevealedShares,)),
}
_KINDS = {name: kind for kind, spec in REQUESTS.items() for name in spec.message_types}


def request_kind(message_type: str) -> RequestKind:
    """Look up the kind of a Flower message type, or raise ``KeyError``."""
    return _KINDS[message_type]

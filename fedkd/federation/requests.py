"""The kinds of request that the server can send to a client, and their properties.

Policies, ledgers, secure aggregation and the server all use this table. Add no kind to it: an
:class:`~fedkd.federation.algorithm.Algorithm` needs only "send" and "step".
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from fedkd.federation.releases import replies
from fedkd.federation.releases.base import ANY_PROTECTION, Declaration, Protections
from fedkd.federation.releases.predictions import (
    Bias,
    Embeddings,
    MaskedPredictions,
    Probabilities,
    Subclasses,
)
from fedkd.federation.releases.steps import StatisticSums, Sums
from fedkd.federation.releases.topics import TopicOutputs, TopicSummary, WordCounts

SEND = "train.send"
STEP = "train.step"
RequestKind = Literal[
    "describe",
    "train",
    "codistill",
    "send",
    "step",
    "predict_transfer",
    "statistic",
    "predict_test",
    "bias",
    "follow_up",
    "send_student",
    "evaluate",
    "secagg_keys",
    "secagg_shares",
    "secagg_masked",
    "secagg_unmask",
]


@dataclass(frozen=True)
class RequestSpec:
    """The properties of one kind of server request.

    Attributes:
        message_types: Flower message types that carry the request.
        releases: Declarations of the possible replies. The client refuses to send any other.
        protected_by: The types of privacy mechanism under which a client serves the request.
        public_set: Public set on which the teacher is queried, if any.
    """

    message_types: tuple[str, ...]
    releases: tuple[type[Declaration], ...] = ()
    protected_by: Protections = frozenset()
    public_set: Literal["transfer", "test"] | None = None

    @property
    def scalar_reply(self) -> type[replies.ScalarReply] | None:
        """The declaration of the reply if it has no arrays, or else None."""
        scalars = (kind for kind in self.releases if issubclass(kind, replies.ScalarReply))
        return next(scalars, None)

    @property
    def spends_budget(self) -> bool:
        """Whether new replies can consume privacy budget and count toward ``max_queries``."""
        return self.public_set is not None


REQUESTS: Mapping[RequestKind, RequestSpec] = {
    "describe": RequestSpec(
        ("query.describe",),
        releases=(replies.Description,),
        protected_by=replies.Description.protected_by,
    ),
    "train": RequestSpec(
        (),
        releases=(replies.TrainingMetrics,),
        protected_by=replies.TrainingMetrics.protected_by,
    ),
    # The reply only counts the public samples, so it is also sent under secure aggregation.
    "codistill": RequestSpec(
        (),
        releases=(replies.CodistillationMetrics,),
        protected_by=replies.CodistillationMetrics.protected_by,
    ),
    "send": RequestSpec(
        (SEND,), releases=(replies.InputReceipt,), protected_by=frozenset({None, "noisy-sums"})
    ),
    # The schedule decides which of these a step releases, and whether it may be sent unmasked.
    "step": RequestSpec(
        (STEP,),
        releases=(Probabilities, MaskedPredictions, Sums, replies.StepReceipt),
        protected_by=frozenset({None, "noisy-sums"}),
        public_set="transfer",
    ),
    "predict_transfer": RequestSpec(
        (),
        releases=(Probabilities, TopicOutputs, TopicSummary, WordCounts),
        protected_by=Probabilities.protected_by,
        public_set="transfer",
    ),
    # Statistics use private data directly, so no mechanism for teachers covers them.
    "statistic": RequestSpec((), protected_by=StatisticSums.protected_by),
    # Only baselines use test predictions, so adding noise to them would waste privacy budget.
    "predict_test": RequestSpec(
        (),
        releases=(Probabilities, MaskedPredictions),
        protected_by=Probabilities.protected_by - {"noisy-labels"},
        public_set="test",
    ),
    "bias": RequestSpec(
        (),
        releases=(Bias,),
        protected_by=Bias.protected_by,
        public_set="transfer",
    ),
    "follow_up": RequestSpec(
        (),
        releases=(Subclasses, Embeddings),
        protected_by=Subclasses.protected_by | Embeddings.protected_by,
        public_set="transfer",
    ),
    "send_student": RequestSpec(
        (),
        releases=(replies.StudentReceipt,),
        protected_by=replies.StudentReceipt.protected_by,
    ),
    "evaluate": RequestSpec(
        (),
        releases=(replies.Evaluation,),
        protected_by=replies.Evaluation.protected_by,
    ),
    # The steps of the secure aggregation protocol.
    "secagg_keys": RequestSpec(
        ("query.secagg_keys",),
        releases=(replies.PublicKeys,),
        protected_by=replies.PublicKeys.protected_by,
    ),
    "secagg_shares": RequestSpec(
        ("query.secagg_shares", "query.secagg_verify", "query.secagg_open", "query.secagg_confirm"),
        releases=(replies.EncryptedShares,),
        protected_by=replies.EncryptedShares.protected_by,
    ),
    "secagg_masked": RequestSpec(
        (),
        releases=(MaskedPredictions,),
        protected_by=ANY_PROTECTION,
        public_set="transfer",
    ),
    "secagg_unmask": RequestSpec(
        ("query.secagg_unmask",),
        releases=(replies.RevealedShares,),
        protected_by=replies.RevealedShares.protected_by,
    ),
}
_KINDS: dict[tuple[str, bool], RequestKind] = {
    (message_type, spec.public_set == "test"): kind
    for kind, spec in REQUESTS.items()
    for message_type in spec.message_types
}


def request_kind(message_type: str, set_name: object = None) -> RequestKind:
    """Look up the server request kind by message type and public dataset, or raise KeyError."""
    return _KINDS.get((message_type, set_name == "test")) or _KINDS[message_type, False]


def step_requests(*, secure: bool, statistics: bool) -> list[RequestKind]:
    """Return all that an algorithm without a student requests, with any generator's statistics."""
    kinds: list[RequestKind] = ["describe", "send", "step"]
    if secure:
        kinds += ["secagg_keys", "secagg_shares", "secagg_unmask"]
    if statistics:
        kinds.append("secagg_masked" if secure else "statistic")
    return kinds

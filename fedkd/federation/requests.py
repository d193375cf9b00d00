"""The kinds of request that the server can send to a client, and their properties.

Policies, ledgers, fault injection, secure aggregation and the server all use this table. To add a
kind, extend :data:`RequestKind` and :data:`REQUESTS`, then implement the client handler in
``clients/app.py`` and the sender in ``server/``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

RequestKind = Literal[
    "describe",
    "train",
    "codistill",
    "predict_transfer",
    "class_sums",
    "predict_test",
    "bias",
    "send_consensus",
    "follow_up",
    "send_student",
    "evaluate",
    "secagg_keys",
    "secagg_shares",
    "secagg_masked",
    "secagg_unmask",
]
FaultStage = Literal[
    "describe", "train", "predict", "bias", "evaluate", "send_consensus", "follow_up"
]
Protection = Literal["dp-training", "noisy-labels", "noisy-sums", "heuristic"]


@dataclass(frozen=True)
class RequestSpec:
    """The properties of one kind of server request.

    Attributes:
        message_types: Flower message types that carry the request.
        reply_description: Ledger description of the reply. Empty for releases of arrays.
        public_set: Public set on which the teacher is queried, if any.
        is_individual: Whether the reply exposes a single client's output. Clients that require
            secure aggregation refuse such requests.
        fault_stages: Values of ``faults.stages`` that inject faults into this request.
        not_covered_by: Protection types that do not cover the reply. Clients using them refuse.
    """

    message_types: tuple[str, ...]
    reply_description: str = ""
    public_set: Literal["transfer", "test"] | None = None
    is_individual: bool = False
    fault_stages: tuple[FaultStage, ...] = ()
    not_covered_by: tuple[Protection | None, ...] = ()

    @property
    def spends_budget(self) -> bool:
        """Whether new replies can consume privacy budget and count toward ``max_queries``."""
        return self.public_set is not None


REQUESTS: Mapping[RequestKind, RequestSpec] = {
    "describe": RequestSpec(
        ("query.describe",),
        reply_description="client name, number of private samples and teacher type",
        fault_stages=("describe",),
    ),
    "train": RequestSpec(
        ("train.teacher", "train.topics"),
        reply_description="teacher training metrics",
        fault_stages=("train",),
        not_covered_by=("noisy-sums",),
    ),
    "codistill": RequestSpec(
        ("train.codistill",),
        reply_description="co-distillation metrics",
        fault_stages=("train",),
        not_covered_by=("noisy-sums",),
    ),
    "predict_transfer": RequestSpec(
        ("query.predict", "query.topics", "query.vocabulary"),
        public_set="transfer",
        is_individual=True,
        fault_stages=("predict",),
        not_covered_by=("noisy-sums",),
    ),
    "class_sums": RequestSpec(
        ("query.class_sums",),
        public_set="transfer",
        is_individual=True,
        fault_stages=("predict",),
        not_covered_by=(None, "dp-training", "noisy-labels", "heuristic"),
    ),
    # Only baselines use test predictions, so adding noise to them would waste privacy budget.
    "predict_test": RequestSpec(
        ("query.predict", "query.secagg_masked"),
        public_set="test",
        is_individual=True,
        fault_stages=("predict",),
        not_covered_by=("noisy-labels", "noisy-sums"),
    ),
    # Noisy voting applies to labels, not to a class distribution.
    "bias": RequestSpec(
        ("query.bias",),
        public_set="transfer",
        is_individual=True,
        fault_stages=("bias",),
        not_covered_by=("noisy-labels", "noisy-sums"),
    ),
    # Follow-up queries use the teacher's output layer weights, which only DP training protects.
    "send_consensus": RequestSpec(
        ("query.send_consensus",),
        reply_description="number of consensus soft labels received",
        is_individual=True,
        fault_stages=("send_consensus",),
        not_covered_by=("noisy-labels", "noisy-sums", "heuristic"),
    ),
    "follow_up": RequestSpec(
        ("query.follow_up",),
        public_set="transfer",
        is_individual=True,
        fault_stages=("follow_up",),
        not_covered_by=("noisy-labels", "noisy-sums", "heuristic"),
    ),
    # The reply does not depend on private data, so every guarantee still holds.
    "send_student": RequestSpec(
        ("query.send_student",), reply_description="number of bytes of student weights received"
    ),
    # No mechanism covers exact metrics on private test data.
    "evaluate": RequestSpec(
        ("evaluate.teacher", "evaluate.topics", "evaluate.student"),
        reply_description="metrics on the client's local test set",
        is_individual=True,
        fault_stages=("evaluate",),
        not_covered_by=("dp-training", "noisy-labels", "noisy-sums"),
    ),
    # The steps of the secure aggregation protocol.
    "secagg_keys": RequestSpec(
        ("query.secagg_keys",),
        reply_description="public keys for secure aggregation",
        fault_stages=("predict",),
    ),
    "secagg_shares": RequestSpec(
        ("query.secagg_shares", "query.secagg_confirm"),
        reply_description="encrypted secret shares or confirmations, independent of private data",
        fault_stages=("predict",),
    ),
    "secagg_masked": RequestSpec(
        ("query.secagg_masked",), public_set="transfer", fault_stages=("predict",)
    ),
    "secagg_unmask": RequestSpec(
        ("query.secagg_unmask",),
        reply_description="secret shares for unmasking the aggregate",
        fault_stages=("predict",),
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

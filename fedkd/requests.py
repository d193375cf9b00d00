"""Every kind of request that a server may make of a client, and what follows from its kind.

Policies, ledgers, fault studies, secure aggregation and the server's own bookkeeping all read this table.
To add a kind: name it in :data:`RequestKind`, describe it in :data:`REQUESTS`, and write its two
handlers, in ``clients/app.py`` and in ``server/``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

RequestKind = Literal[
    "describe",
    "send_public_data",
    "train",
    "codistill",
    "predict_transfer",
    "predict_test",
    "bias",
    "density_ratio",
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
Protection = Literal["dp-training", "noisy-probabilities", "noisy-labels", "heuristic"]


@dataclass(frozen=True)
class RequestSpec:
    """What holds for one kind of request.

    Attributes:
        message_types: the Flower messages that ask for it; each family of tasks may have its own.
        reply_description: what a reply of figures tells, in the ledger's plain words. A release is described by
            its own kind instead.
        public_set: the public set that the teacher is asked about. None where it answers nothing.
        is_individual: whether the reply is one client's alone, so that a client which agreed only to
            secure aggregation refuses.
        follow_up: whether it comes after the label probabilities are in, for some methods alone.
        fault_stages: what ``faults.stages`` may call it. Without any no fault is ever drawn.
        not_covered_by: protections whose guarantee or effect does not reach this reply; a policy that
            names one of them refuses the request.
    """

    message_types: tuple[str, ...]
    reply_description: str = ""
    public_set: Literal["transfer", "test"] | None = None
    is_individual: bool = False
    follow_up: bool = False
    fault_stages: tuple[FaultStage, ...] = ()
    not_covered_by: tuple[Protection, ...] = ()

    @property
    def spends_budget(self) -> bool:
        """Whether each new reply may cost privacy and counts towards the rows a client gives out."""
        return self.public_set is not None


REQUESTS: Mapping[RequestKind, RequestSpec] = {
    "describe": RequestSpec(
        ("query.describe",),
        reply_description="the client's name, its number of private rows and its kind of teacher",
        fault_stages=("describe",),
    ),
    "send_public_data": RequestSpec(
        ("query.send_public_data", "query.labeled"),
        reply_description="how many public rows have arrived",
    ),
    "train": RequestSpec(
        ("train.teacher", "train.topics"),
        reply_description="figures of the training of the teacher",
        fault_stages=("train",),
    ),
    "codistill": RequestSpec(
        ("train.codistill",),
        reply_description="figures of what the teacher has learned from the answers of all",
        is_individual=True,
        fault_stages=("train",),
    ),
    "predict_transfer": RequestSpec(
        ("query.predict", "query.topics", "query.vocabulary"),
        public_set="transfer",
        is_individual=True,
        fault_stages=("predict",),
    ),
    # References alone use these answers: noise on them would be paid for without a use.
    "predict_test": RequestSpec(
        ("query.predict", "query.secagg_masked"),
        public_set="test",
        is_individual=True,
        fault_stages=("predict",),
        not_covered_by=("noisy-probabilities", "noisy-labels"),
    ),
    # A vector of shares is no label that could be randomized or voted on.
    "bias": RequestSpec(
        ("query.bias",),
        public_set="transfer",
        is_individual=True,
        fault_stages=("bias",),
        not_covered_by=("noisy-labels",),
    ),
    # Computed from private data directly, not from the teacher, so it is noised separately.
    "density_ratio": RequestSpec(
        ("query.density_ratio",),
        public_set="transfer",
        is_individual=True,
        fault_stages=("bias",),
        not_covered_by=("noisy-probabilities", "noisy-labels"),
    ),
    # Follow-up questions read the teacher's last weights, which only a private teacher affords.
    "send_consensus": RequestSpec(
        ("query.send_consensus",),
        reply_description="how many consensus rows have arrived",
        is_individual=True,
        follow_up=True,
        fault_stages=("send_consensus",),
        not_covered_by=("noisy-probabilities", "noisy-labels", "heuristic"),
    ),
    "follow_up": RequestSpec(
        ("query.follow_up",),
        public_set="transfer",
        is_individual=True,
        follow_up=True,
        fault_stages=("follow_up",),
        not_covered_by=("noisy-probabilities", "noisy-labels", "heuristic"),
    ),
    # The reply is the same whatever the student says of private rows, so every guarantee holds.
    "send_student": RequestSpec(
        ("query.send_student",),
        reply_description="how many bytes of the finished student have arrived",
    ),
    # Exact averages over private rows: nothing covers them.
    "evaluate": RequestSpec(
        ("evaluate.teacher", "evaluate.topics", "evaluate.student"),
        reply_description="averages over the client's own test rows",
        is_individual=True,
        fault_stages=("evaluate",),
        not_covered_by=("dp-training", "noisy-probabilities", "noisy-labels"),
    ),
    # The four steps of a secure aggregation.
    "secagg_keys": RequestSpec(
        ("query.secagg_keys",),
        reply_description="public keys of a secure aggregation",
        fault_stages=("predict",),
    ),
    "secagg_shares": RequestSpec(
        ("query.secagg_shares",),
        reply_description="sealed shares of a mask's seed and key, which no private row touches",
        fault_stages=("predict",),
    ),
    "secagg_masked": RequestSpec(
        ("query.secagg_masked",), public_set="transfer", fault_stages=("predict",)
    ),
    "secagg_unmask": RequestSpec(
        ("query.secagg_unmask",),
        reply_description="shares that open a secure aggregation",
        fault_stages=("predict",),
    ),
}
_KINDS: dict[tuple[str, bool], RequestKind] = {
    (message_type, rules.public_set == "test"): kind
    for kind, rules in REQUESTS.items()
    for message_type in rules.message_types
}


def request_kind(message_type: str, set_name: object = None) -> RequestKind:
    """Return the kind of a message; ``set_name`` is the public set that it names, if any.

    Raises KeyError for a message type that is not in :data:`REQUESTS`.
    """
    return _KINDS.get((message_type, set_name == "test")) or _KINDS[message_type, False]

"""Every kind of request that a server may make of a party, and what follows from its kind.

Policies, ledgers, fault studies, secure sums and the server's own bookkeeping all read this table.
To add a kind: name it in :data:`RequestKind`, describe it in :data:`REQUESTS`, and write its two
handlers, in ``clients/app.py`` and in ``server/``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

RequestKind = Literal[
    "describe",
    "receive",
    "train",
    "digest",
    "answer",
    "measure",
    "bias",
    "domain",
    "agree",
    "further",
    "student",
    "evaluate",
    "keys",
    "shares",
    "masked",
    "unmask",
]
FaultStage = Literal["describe", "train", "answer", "bias", "evaluate", "agree", "further"]
Protection = Literal["private teacher", "noisy answers", "noisy labels", "heuristic"]


@dataclass(frozen=True)
class RequestRules:
    """What holds for one kind of request.

    Attributes:
        message_types: the Flower messages that ask for it; each family of tasks may have its own.
        reply: what a reply of figures tells, in the ledger's plain words. A release is described by
            its own kind instead.
        public_set: the public set that the teacher is asked about. None where it answers nothing.
        asks_one_party: whether the reply is one party's alone, so that a party which agreed only to
            secure sums refuses.
        follow_up: whether it comes after the label probabilities are in, for some methods alone.
        fault_stages: what ``faults.stages`` may call it. Without any no fault is ever drawn.
        uncovered_by: protections whose guarantee or effect does not reach this reply; a policy that
            names one of them refuses the request.
    """

    message_types: tuple[str, ...]
    reply: str = ""
    public_set: Literal["transfer", "test"] | None = None
    asks_one_party: bool = False
    follow_up: bool = False
    fault_stages: tuple[FaultStage, ...] = ()
    uncovered_by: tuple[Protection, ...] = ()

    @property
    def spends_budget(self) -> bool:
        """Whether each new reply may cost privacy and counts towards the rows a party gives out."""
        return self.public_set is not None


REQUESTS: Mapping[RequestKind, RequestRules] = {
    "describe": RequestRules(
        ("query.describe",),
        reply="the party's name, its number of private rows and its kind of teacher",
        fault_stages=("describe",),
    ),
    "receive": RequestRules(
        ("query.receive", "query.labelled"), reply="how many public rows have arrived"
    ),
    "train": RequestRules(
        ("train.teacher", "train.topics"),
        reply="figures of the training of the teacher",
        fault_stages=("train",),
    ),
    "digest": RequestRules(
        ("train.digest",),
        reply="figures of what the teacher has learnt from the answers of all",
        asks_one_party=True,
        fault_stages=("train",),
    ),
    "answer": RequestRules(
        ("query.answer", "query.topics", "query.vocabulary"),
        public_set="transfer",
        asks_one_party=True,
        fault_stages=("answer",),
    ),
    # References alone use these answers: noise on them would be paid for without a use.
    "measure": RequestRules(
        ("query.answer", "query.masked"),
        public_set="test",
        asks_one_party=True,
        fault_stages=("answer",),
        uncovered_by=("noisy answers", "noisy labels"),
    ),
    # A vector of shares is no label that could be randomised or voted on.
    "bias": RequestRules(
        ("query.bias",),
        public_set="transfer",
        asks_one_party=True,
        fault_stages=("bias",),
        uncovered_by=("noisy labels",),
    ),
    # Computed from private data directly, not from the teacher, so it is noised separately.
    "domain": RequestRules(
        ("query.domain",),
        public_set="transfer",
        asks_one_party=True,
        fault_stages=("bias",),
        uncovered_by=("noisy answers", "noisy labels"),
    ),
    # Follow-up questions read the teacher's last weights, which only a private teacher affords.
    "agree": RequestRules(
        ("query.agree",),
        reply="how many consensus rows have arrived",
        asks_one_party=True,
        follow_up=True,
        fault_stages=("agree",),
        uncovered_by=("noisy answers", "noisy labels", "heuristic"),
    ),
    "further": RequestRules(
        ("query.further",),
        public_set="transfer",
        asks_one_party=True,
        follow_up=True,
        fault_stages=("further",),
        uncovered_by=("noisy answers", "noisy labels", "heuristic"),
    ),
    # The reply is the same whatever the student says of private rows, so every guarantee holds.
    "student": RequestRules(
        ("query.student",), reply="how many bytes of the finished student have arrived"
    ),
    # Exact averages over private rows: nothing covers them.
    "evaluate": RequestRules(
        ("evaluate.teacher", "evaluate.topics", "evaluate.student"),
        reply="averages over the party's own test rows",
        asks_one_party=True,
        fault_stages=("evaluate",),
        uncovered_by=("private teacher", "noisy answers", "noisy labels"),
    ),
    # The four steps of a secure sum.
    "keys": RequestRules(
        ("query.keys",), reply="public keys of a secure sum", fault_stages=("answer",)
    ),
    "shares": RequestRules(
        ("query.shares",),
        reply="sealed shares of a mask's seed and key, which no private row touches",
        fault_stages=("answer",),
    ),
    "masked": RequestRules(("query.masked",), public_set="transfer", fault_stages=("answer",)),
    "unmask": RequestRules(
        ("query.unmask",), reply="shares that open a secure sum", fault_stages=("answer",)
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

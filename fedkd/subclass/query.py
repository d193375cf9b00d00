"""What a server asks of teachers once the consensus on the labels is known."""

from __future__ import annotations

import base64
import hashlib
import json
from dataclasses import dataclass
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float16Array
from fedkd.errors import ReleaseError, expected
from fedkd.subclass.assignment import SubclassConfig

FollowUpKind = Literal["subclasses", "embeddings"]
FOLLOW_UP_KINDS: tuple[FollowUpKind, ...] = ("subclasses", "embeddings")
ALLOWED_QUERIES_FILE = (
    "allowed-queries.json"  # in a deployed client's folder: those that its scenario asks
)


@dataclass(frozen=True)
class FollowUpQuery:
    """A follow-up question: what every teacher is to send for the rows of the transfer set.

    Attributes:
        kind: subclass conditionals or the embeddings themselves.
        split: how subclasses are made.
        membership: how much each row belongs to each label, (rows, labels) float16: the consensus
            of all teachers, so that all of them split the same population.
    """

    kind: FollowUpKind
    split: SubclassConfig
    membership: Float16Array

    @property
    def name(self) -> str:
        """The kind and twelve hex digits of everything that the answer depends on."""
        return query_name(self.kind, self.split, self.membership)


def describe_query(kind: str, split: SubclassConfig, num_samples: int) -> str:
    """Return what the ledger says of an answer that was fitted on so many rows."""
    if kind == "subclasses" and split.splitter == "learned":
        return f"{split.subclasses} subclasses that the teacher learned with its labels"
    subject = f"{kind}, null projection {'on' if split.null_projection else 'off'}"
    if kind == "embeddings":
        return subject
    return f"{split.subclasses} {subject}, fitted on {num_samples} public rows"


def query_name(kind: str, split: SubclassConfig, membership: Float16Array) -> str:
    """Return the name under which both sides keep the answers to a question."""
    digest = hashlib.sha256(json.dumps(split.to_fields(), sort_keys=True).encode())
    digest.update(np.ascontiguousarray(membership, np.float16).tobytes())
    return f"{kind}-{digest.hexdigest()[:12]}"


def encode_membership(membership: Float16Array) -> str:
    """Return a block of memberships (rows, labels) as text, for a request's plain scalars."""
    return base64.b64encode(np.ascontiguousarray(membership, np.float16).tobytes()).decode("ascii")


def decode_membership(text: str, num_classes: int) -> Float16Array:
    """Return the block that :func:`encode_membership` wrote, or raise :class:`ReleaseError`."""
    try:
        values = np.frombuffer(base64.b64decode(text, validate=True), np.float16)
        return values.reshape(-1, num_classes)
    except ValueError as error:
        raise ReleaseError(
            expected(
                "membership", len(text), f"be rows of {num_classes} numbers", "the same version"
            )
        ) from error

"""Count what a schedule asks of a client, as its ledger will, and compare that with its limits."""

import math
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Self

from fedkd.errors import Notice, PolicyError
from fedkd.federation.plan import BasePlan
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.releases.steps import Scalars
from fedkd.federation.schedule import Schedule
from fedkd.federation.step import Step

FEWER_QUERIES = (
    "fewer rounds, a lower `data.transfer.max_samples` or, with public samples, "
    "`data.transfer.num_augmented = 0`"
)
# Upper bounds on what accompanies the arrays, which `tests/federation/test_limits.py` checks.
_RECEIPT_BYTES = 1024  # per reply: its privacy cost, and the receipts before it
_SCALARS_BYTES = 512
_HANDSHAKE_BYTES = 2048  # per secure sum: keys and signatures
_SHARE_BYTES = 448  # per secure sum and peer: its encrypted and revealed shares, with its name


@dataclass(frozen=True)
class Limits:
    """The ``max_queries`` and ``max_bytes`` with which a client can take all steps of one seed."""

    max_queries: int
    max_bytes: int

    @classmethod
    def of(cls, schedule: Schedule, plan: BasePlan, array_bytes: Callable[[Step], int]) -> Self:
        """Add up a client's steps.

        Args:
            schedule: The steps that it takes, including its statistics.
            plan: The run, which says how replies are chunked and masked.
            array_bytes: Returns the size of a step's arrays, before compression.
        """
        total = 0
        for step in schedule:
            if isinstance(step.release, Scalars):
                total += _SCALARS_BYTES
                continue
            num_replies = max(1, math.ceil(step.num_queries / plan.requests.chunk_size))
            total += array_bytes(step) + _RECEIPT_BYTES * num_replies
            if plan.privacy.secure_aggregation and step.num_queries:
                total += _HANDSHAKE_BYTES + _SHARE_BYTES * plan.clients.count
        return cls(schedule.num_queries, total)

    def check(self, policy: PrivacyPolicy, num_seeds: int = 1) -> None:
        """Raise ``PolicyError`` unless a client's limits cover the seeds that share them."""
        for key, limit, required in (
            ("privacy.max_queries", policy.max_queries, num_seeds * self.max_queries),
            ("privacy.max_bytes", policy.max_bytes, num_seeds * self.max_bytes),
        ):
            if limit is not None and limit < required:
                raise PolicyError(
                    f"$key is $value, but the run requires {required}.",
                    key=key,
                    value=limit,
                    hint=f"Raise the limit, or use {FEWER_QUERIES}.",
                )


def describe_limits(clients: Collection[Limits], num_seeds: int = 1) -> Notice:
    """Name the limits with which every client can take all its steps."""
    queries = num_seeds * max(limits.max_queries for limits in clients)
    size = num_seeds * max(limits.max_bytes for limits in clients)
    text = f"a site needs at most max_queries = {queries} and max_bytes = {size}"
    return Notice(text, code="limits", max_queries=queries, max_bytes=size)

"""The digest of a round: what the parties' teachers learn from before they are asked again."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from fedkd.aggregation.digest import learnt_weights, mix_answers, read_answers
from fedkd.arrays import Float32Array
from fedkd.protocol.intake import Intake
from fedkd.protocol.messages import Scalar, metrics_figures
from fedkd.protocol.release import RowRange
from fedkd.scenario.rounds import Rounds
from fedkd.subclass.question import encode_membership

from ..protocol import offer_digest
from ..requests import Request, RequestDispatcher
from ..store import PublicSet


@dataclass(frozen=True)
class Digest:
    """Label probabilities for public rows, that go down to the parties.

    Attributes:
        rows: the slice of the transfer set that it is about.
        common: what all teachers say together, (rows, labels).
        own: what some parties learn from instead, by name.
    """

    rows: RowRange
    common: Float32Array
    own: Mapping[str, Float32Array] = field(default_factory=dict)


def make_digest(rounds: Rounds, intake: Intake, consensus: Float32Array, rows: RowRange) -> Digest:
    """Return the digest of a round.

    Args:
        rounds: which kind.
        intake: the parties' answers as they came.
        consensus: what the first method makes of them, (rows, labels).
        rows: the slice of the transfer set that they are about.
    """
    if rounds.digest == "consensus":
        return Digest(rows, consensus)
    weights = learnt_weights(read_answers(intake), rounds.uniformity)
    own = {
        party: mix_answers(intake, row) for party, row in zip(intake.parties, weights, strict=True)
    }
    return Digest(rows, consensus, own)


def send_digest(
    dispatcher: RequestDispatcher, digest: Digest, public: PublicSet, parties: Sequence[str]
) -> list[str]:
    """Have teachers learn from a digest; return the parties that are ready for the round.

    Who refuses it is ready too, and answers as before. That stands in the ledger.

    Args:
        dispatcher: sends the requests.
        digest: what they learn.
        public: the transfer set.
        parties: those that take part.
    """
    active, refusing = list(parties), set[str]()
    first, last = digest.rows
    for start, stop in replace(public, asked=digest.rows).blocks:
        requests = []
        for party in (party for party in active if party not in refusing):
            probs = digest.own.get(party, digest.common)[start - first : stop - first]
            fields: dict[str, Scalar] = {
                "transfer_id": public.id,
                "first": first,
                "last": last,
                "start": start,
                "probs": encode_membership(probs.astype(np.float16)),
            }
            requests.append(Request(party, "train.digest", f"digest/{party}/{start}", fields))
        title = f"learning from rows {start}–{stop}"
        taken, declined = offer_digest(dispatcher, requests, metrics_figures, title)
        refusing.update(declined)
        active = sorted({*taken, *refusing})
    return active

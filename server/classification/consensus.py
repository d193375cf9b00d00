"""The digest of a round: what the clients' teachers learn from before they are asked again."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from fedkd._utils.arrays import Float32Array
from fedkd.aggregation.personalized import knowledge_coefficients, mix_predictions, read_predictions
from fedkd.protocol.messages import Scalar, parse_metrics
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.protocol.release import RowRange
from fedkd.scenario.rounds import RoundsConfig
from fedkd.subclass.query import encode_membership

from ..protocol import offer_digest
from ..requests import Request, RequestDispatcher
from ..store import PublicSet


@dataclass(frozen=True)
class Consensus:
    """Label probabilities for public rows, that go down to the clients.

    Attributes:
        row_range: the slice of the transfer set that it is about.
        shared: what all teachers say together, (rows, labels).
        personalized: what some clients learn from instead, by name.
    """

    row_range: RowRange
    shared: Float32Array
    personalized: Mapping[str, Float32Array] = field(default_factory=dict)


def build_consensus(
    rounds: RoundsConfig,
    predictions: TeacherPredictions,
    consensus: Float32Array,
    row_range: RowRange,
) -> Consensus:
    """Return the digest of a round.

    Args:
        rounds: which kind.
        predictions: the clients' answers as they came.
        consensus: what the first method makes of them, (rows, labels).
        row_range: the slice of the transfer set that they are about.
    """
    if rounds.consensus == "shared":
        return Consensus(row_range, consensus)
    weights = knowledge_coefficients(read_predictions(predictions), rounds.uniformity_weight)
    own = {
        client: mix_predictions(predictions, row)
        for client, row in zip(predictions.clients, weights, strict=True)
    }
    return Consensus(row_range, consensus, own)


def send_consensus(
    dispatcher: RequestDispatcher, consensus: Consensus, public: PublicSet, clients: Sequence[str]
) -> list[str]:
    """Have teachers learn from a digest; return the clients that are ready for the round.

    Who refuses it is ready too, and answers as before. That stands in the ledger.

    Args:
        dispatcher: sends the requests.
        consensus: what they learn.
        public: the transfer set.
        clients: those that take part.
    """
    active, refusing = list(clients), set[str]()
    first, last = consensus.row_range
    for start, stop in replace(public, query_range=consensus.row_range).chunks:
        requests = []
        for client in (client for client in active if client not in refusing):
            probs = consensus.personalized.get(client, consensus.shared)[
                start - first : stop - first
            ]
            fields: dict[str, Scalar] = {
                "transfer_id": public.id,
                "first": first,
                "last": last,
                "start": start,
                "probs": encode_membership(probs.astype(np.float16)),
            }
            requests.append(Request(client, "train.codistill", f"digest/{client}/{start}", fields))
        title = f"learning from rows {start}–{stop}"
        taken, declined = offer_digest(dispatcher, requests, parse_metrics, title)
        refusing.update(declined)
        active = sorted({*taken, *refusing})
    return active

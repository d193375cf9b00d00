"""Send the consensus: the soft labels that teachers train on between rounds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from fedkd._utils.arrays import Float32Array
from fedkd.aggregation.label_sets import merge_groups
from fedkd.federation.protocol.fields import Scalar
from fedkd.federation.protocol.messages import parse_metrics
from fedkd.federation.protocol.release import RowRange
from fedkd.methods.subclass.query import encode_membership

from ..protocol import offer_consensus
from ..requests import Request, RequestDispatcher
from ..store import PublicSet


@dataclass(frozen=True)
class Consensus:
    """Aggregated soft labels that the server sends to the clients for co-distillation.

    Attributes:
        row_range: Range of transfer set indices that the soft labels cover.
        probs: Ensemble probabilities, shape (num_samples, num_classes).
        label_sets: The ``groups`` of each client that has its own label set.
    """

    row_range: RowRange
    probs: Float32Array
    label_sets: Mapping[str, tuple[int, ...]] = field(default_factory=dict)

    def for_client(self, client: str, start: int, stop: int) -> Float32Array:
        """Return a client's soft labels for a range of the transfer set, in its own label set."""
        first = self.row_range[0]
        probs = self.probs[start - first : stop - first]
        if client in self.label_sets:
            return merge_groups(probs, np.array(self.label_sets[client]))
        return probs


def send_consensus(
    dispatcher: RequestDispatcher, consensus: Consensus, public: PublicSet, clients: Sequence[str]
) -> list[str]:
    """Ask clients to train on the consensus; return those that are ready for the next round.

    A client that declines still participates with its unchanged teacher, and the ledger records it.

    Args:
        dispatcher: Sends the requests.
        consensus: The previous round's soft labels.
        public: The transfer set.
        clients: Names of the clients to ask.
    """
    active = list(clients)
    refusing = set[str]()
    first, last = consensus.row_range
    for start, stop in replace(public, query_range=consensus.row_range).chunks:
        requests = []
        for client in (client for client in active if client not in refusing):
            probs = consensus.for_client(client, start, stop)
            fields: dict[str, Scalar] = {
                "transfer_id": public.id,
                "first": first,
                "last": last,
                "start": start,
                "probs": encode_membership(probs.astype(np.float16)),
            }
            requests.append(Request(client, "train.codistill", f"digest/{client}/{start}", fields))
        title = f"co-distilling on samples {start}–{stop}"
        accepted, declined = offer_consensus(dispatcher, requests, parse_metrics, title)
        refusing.update(declined)
        active = sorted({*accepted, *refusing})
    return active

"""The server's labeled rows on their way to the clients, whose teachers learn them first."""

from __future__ import annotations

import json
from collections.abc import Sequence

from fedkd.data.samples import TextDataset
from fedkd.protocol.messages import Scalar
from fedkd.report.formatting import join_words

from ..protocol import accept_metrics
from ..requests import Request, RequestDispatcher


def send_labeled_data(
    dispatcher: RequestDispatcher, dataset: TextDataset, clients: Sequence[str], chunk_size: int
) -> None:
    """Send labeled rows in blocks. Who takes none trains on rows of its own alone.

    Args:
        dispatcher: sends the requests.
        dataset: what teachers learn first.
        clients: whose teachers are not trained yet.
        chunk_size: most rows of a block.
    """
    active = list(clients)
    for start in range(0, len(dataset), chunk_size):
        part = slice(start, start + chunk_size)
        fields: dict[str, Scalar] = {
            "start": start,
            "num_samples": len(dataset),
            "texts": json.dumps(dataset.text[part], ensure_ascii=False),
            "labels": json.dumps(dataset.label[part].tolist()),
        }
        requests = [
            Request(client, "query.labeled", f"labeled/{client}/{start}", fields)
            for client in active
        ]
        active = dispatcher.send(requests, accept_metrics, f"sending labeled rows from {start}")
    without = sorted(set(clients) - set(active))
    if without:
        names = join_words(without)
        dispatcher.folder.warn(f"{names} learned no rows of the server's before private ones")

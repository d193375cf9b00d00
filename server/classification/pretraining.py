"""Send the server's labeled data to the clients for teacher pretraining."""

from __future__ import annotations

import json
from collections.abc import Sequence

from fedkd.data.samples import TextDataset
from fedkd.errors import Notice
from fedkd.protocol.messages import Scalar
from fedkd.report.formatting import join_words

from ..protocol import accept_metrics
from ..requests import Request, RequestDispatcher


def send_labeled_data(
    dispatcher: RequestDispatcher, dataset: TextDataset, clients: Sequence[str], chunk_size: int
) -> None:
    """Send ``dataset`` in chunks. Clients that fail or decline train only on their private data."""
    active = list(clients)
    for start in range(0, len(dataset), chunk_size):
        chunk = slice(start, start + chunk_size)
        fields: dict[str, Scalar] = {
            "start": start,
            "num_samples": len(dataset),
            "texts": json.dumps(dataset.text[chunk], ensure_ascii=False),
            "labels": json.dumps(dataset.label[chunk].tolist()),
        }
        requests = [
            Request(client, "query.labeled", f"labeled/{client}/{start}", fields)
            for client in active
        ]
        active = dispatcher.send(requests, accept_metrics, f"sending labeled samples from {start}")
    if skipped := sorted(set(clients) - set(active)):
        message = f"{join_words(skipped)} did not pretrain on the server's labeled data."
        dispatcher.folder.warn(Notice(message, code="pretraining_skipped", clients=skipped))

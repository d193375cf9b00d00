"""Checkpoint the collected predictions, so that a resumed run does not request them again.

Clients that dropped out stay excluded, so that resuming produces the same students.
"""

from __future__ import annotations

import shutil
from functools import partial

from fedkd._utils.files import read_json, write_json
from fedkd.errors import DataError, Notice
from fedkd.federation.run_directory import RunDirectory

from ..store import drop_excluded_clients, not_stored_error
from .protocol import ClientReplies, ProtocolSettings


def write_checkpoint(folder: RunDirectory, replies: ClientReplies) -> None:
    """Save the clients' dataset sizes and metrics, and the hashes of their predictions."""
    write_json(
        folder.checkpoint,
        {
            "sizes": replies.client_sizes,
            "teachers": replies.teacher_metrics,
            "transfer": replies.transfer.content_hash(),
            "test": replies.test.content_hash(),
        },
    )


def read_checkpoint(folder: RunDirectory, settings: ProtocolSettings) -> ClientReplies | None:
    """Load the checkpointed replies, or return None if they are missing or corrupted.

    Corrupted predictions are deleted, so that they are requested again.
    """
    if not folder.checkpoint.is_file() and not folder.origin.is_file():
        return None
    checkpoint = read_json(folder.checkpoint)
    sizes = {client: int(size) for client, size in checkpoint["sizes"].items()}
    read = partial(ClientReplies.read, *settings.stores(folder))
    try:
        replies = read(sizes=sizes, teacher_metrics=checkpoint["teachers"])
        hashes = (replies.transfer.content_hash(), replies.test.content_hash())
        intact = hashes == (checkpoint["transfer"], checkpoint["test"])
    except (OSError, ValueError):  # a file is missing or truncated
        intact = False
    if folder.origin.is_file():
        if not intact:
            message = "The stored releases do not match their checksums."
            raise DataError(message, code="corrupt_releases", hint="Restore or repeat the run.")
        if settings.num_bias_inputs and replies.transfer.bias is None:
            raise not_stored_error("the teachers' bias vectors")
        sizes = {client: sizes[client] for client in drop_excluded_clients(folder, sizes)}
        metrics = {c: m for c, m in replies.teacher_metrics.items() if c in sizes}
        replies = read(sizes=sizes, teacher_metrics=metrics)
        write_checkpoint(folder, replies)
    if intact:
        return replies
    message = "The stored predictions did not match the checkpoint and were requested again."
    folder.warn(Notice(message, code="checkpoint_mismatch"))
    for directory in (folder.transfer_predictions, folder.test_predictions):
        shutil.rmtree(directory, ignore_errors=True)
    return None

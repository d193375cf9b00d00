"""The answers of all clients as a checkpoint, so that a resumed run asks nobody again.

Clients that were left out stay out, so that a resumed run gives the same students.
"""

from __future__ import annotations

import shutil

from fedkd._utils.files import read_json, write_json
from fedkd.run_directory import RunDirectory

from .protocol import ClientReplies, ProtocolSettings


def write_checkpoint(folder: RunDirectory, replies: ClientReplies) -> None:
    """Write down who answered, with which figures, and the digests of what lies in the intake."""
    intake = replies.transfer
    stored = {"bias": intake.bias, "domain": intake.density_ratios}
    vectors = [name for name, values in stored.items() if values is not None]
    write_json(
        folder.checkpoint,
        {
            "sizes": replies.client_sizes,
            "teachers": replies.teacher_metrics,
            "vectors": vectors,
            "transfer": replies.transfer.content_hash(),
            "test": replies.test.content_hash(),
        },
    )


def read_checkpoint(folder: RunDirectory, settings: ProtocolSettings) -> ClientReplies | None:
    """Return the answers of the checkpoint; None where none is, or its files have changed.

    Changed answers are thrown away, so that the clients are asked for them again.
    """
    if not folder.checkpoint.is_file():
        return None
    checkpoint = read_json(folder.checkpoint)
    sizes = {client: int(rows) for client, rows in checkpoint["sizes"].items()}
    try:
        answers = ClientReplies.read(
            *settings.stores(folder),
            sizes=sizes,
            vectors=checkpoint["vectors"],
            teacher_metrics=checkpoint["teachers"],
        )
        digests = (answers.transfer.content_hash(), answers.test.content_hash())
        if digests == (checkpoint["transfer"], checkpoint["test"]):
            return answers
    except (OSError, ValueError):  # a file is gone or torn
        pass
    folder.warn("stored answers had changed, so the clients were asked for them again")
    for place in (folder.transfer_predictions, folder.test_predictions):
        shutil.rmtree(place, ignore_errors=True)
    return None

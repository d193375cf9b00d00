"""Reuse the latest predictions of clients that are absent from a round."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from fedkd.run_directory import RunDirectory

from .protocol import ClientReplies, ProtocolSettings

_MARKER = "stale"  # marks a client directory whose predictions are from an earlier round


def clear_stale_predictions(folder: RunDirectory) -> None:
    """Delete predictions carried over from an earlier round, before resuming an interrupted one."""
    for store in (folder.transfer_predictions, folder.test_predictions):
        for marker in store.glob(f"*/{_MARKER}"):
            _clear(marker.parent)
            shutil.rmtree(marker.parent)


def add_stale_predictions(
    replies: ClientReplies,
    previous: ClientReplies,
    *,
    folder: RunDirectory,
    settings: ProtocolSettings,
) -> ClientReplies:
    """Extend ``replies`` with the previous round's predictions of clients that sent none."""
    # This includes clients that trained in this round but failed to deliver predictions.
    missing = previous.client_sizes.keys() - replies.transfer.clients
    absent = {client: previous.client_sizes[client] for client in missing}
    for client in absent:
        for source, target in (
            (previous.transfer, folder.transfer_predictions),
            (previous.test, folder.test_predictions),
        ):
            if (source.folder / client).is_dir():
                _link(source.folder / client, target / client)
    return ClientReplies.read(
        *settings.stores(folder),
        sizes=replies.client_sizes | absent,
        teacher_metrics=replies.teacher_metrics,
    )


def _link(source: Path, target: Path) -> None:
    """Hard-link a client's immutable prediction files into another round.

    The marker is written first, so that a partial copy is never mistaken for new predictions.
    """
    target.mkdir(parents=True, exist_ok=True)
    (target / _MARKER).touch()
    _clear(target)
    shutil.copytree(source, target, copy_function=_link_file, dirs_exist_ok=True)


def _clear(folder: Path) -> None:
    """Delete a client's predictions copied from an earlier round; keep the crash recovery file."""
    for file in folder.iterdir():
        if file.name != _MARKER:
            file.unlink()


def _link_file(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # the file system does not support hard links
        shutil.copy(source, target)

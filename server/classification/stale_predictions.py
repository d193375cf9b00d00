"""What clients that are absent from a round answered before it, for rounds that keep answers."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from fedkd.run_directory import RunDirectory

from .protocol import ClientReplies, ProtocolSettings

_MARK = "recalled"  # in the folder of a client whose answers are of an earlier round


def clear_stale_predictions(folder: RunDirectory) -> None:
    """Remove answers of earlier rounds from one that was stopped, before its clients are asked."""
    for store in (folder.transfer_predictions, folder.test_predictions):
        for mark in store.glob(f"*/{_MARK}"):
            _empty(mark.parent)
            shutil.rmtree(mark.parent)


def add_stale_predictions(
    replies: ClientReplies,
    previous: ClientReplies,
    *,
    folder: RunDirectory,
    settings: ProtocolSettings,
) -> ClientReplies:
    """Return a round's answers with the last ones of all clients that gave none in it.

    Args:
        replies: those of the round.
        previous: those of the round before it, with what that had recalled.
        folder: where the round's files are.
        settings: what clients were asked for, the same in both rounds.
    """
    silent = (
        previous.client_sizes.keys() - replies.transfer.clients
    )  # whose teachers may have learned, too
    absent = {client: previous.client_sizes[client] for client in silent}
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
        vectors=settings.vectors,
        teacher_metrics=replies.teacher_metrics,
    )


def _link(source: Path, target: Path) -> None:
    """Put a client's files at another place, too; they are never written again.

    The mark comes first: half of them without it would count as answers of this round.
    """
    target.mkdir(parents=True, exist_ok=True)
    (target / _MARK).touch()
    _empty(target)
    shutil.copytree(source, target, copy_function=_link_file, dirs_exist_ok=True)


def _empty(folder: Path) -> None:
    """Remove all but the mark, which goes last: what a kill leaves would count without it."""
    for file in folder.iterdir():
        if file.name != _MARK:
            file.unlink()


def _link_file(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # a file system without links
        shutil.copy(source, target)

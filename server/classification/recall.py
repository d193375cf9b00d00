"""What parties that are absent from a round answered before it, for rounds that keep answers."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from fedkd.run_folder import RunFolder

from .protocol import Answers, ProtocolSettings

_MARK = "recalled"  # in the folder of a party whose answers are of an earlier round


def forget_recalled(folder: RunFolder) -> None:
    """Remove answers of earlier rounds from one that was stopped, before its parties are asked."""
    for store in (folder.intake, folder.evaluation):
        for mark in store.glob(f"*/{_MARK}"):
            _empty(mark.parent)
            shutil.rmtree(mark.parent)


def recall_answers(
    answers: Answers, before: Answers, *, folder: RunFolder, settings: ProtocolSettings
) -> Answers:
    """Return a round's answers with the last ones of all parties that gave none in it.

    Args:
        answers: those of the round.
        before: those of the round before it, with what that had recalled.
        folder: where the round's files are.
        settings: what parties were asked for, the same in both rounds.
    """
    silent = before.sizes.keys() - answers.transfer.parties  # whose teachers may have learnt, too
    absent = {party: before.sizes[party] for party in silent}
    for party in absent:
        for source, target in ((before.transfer, folder.intake), (before.test, folder.evaluation)):
            if (source.folder / party).is_dir():
                _link(source.folder / party, target / party)
    return Answers.read(
        *settings.stores(folder),
        sizes=answers.sizes | absent,
        vectors=settings.vectors,
        teachers=answers.teachers,
    )


def _link(source: Path, target: Path) -> None:
    """Put a party's files at another place, too; they are never written again.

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

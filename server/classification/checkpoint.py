"""The answers of all parties as a checkpoint, so that a resumed run asks nobody again.

Parties that were left out stay out, so that a resumed run gives the same students.
"""

from __future__ import annotations

import shutil

from fedkd.files import read_json, write_json
from fedkd.run_folder import RunFolder

from .protocol import Answers, ProtocolSettings


def write_checkpoint(folder: RunFolder, answers: Answers) -> None:
    """Write down who answered, with which figures, and the digests of what lies in the intake."""
    intake = answers.transfer
    stored = {"bias": intake.bias, "domain": intake.domain}
    vectors = [name for name, values in stored.items() if values is not None]
    write_json(
        folder.checkpoint,
        {
            "sizes": answers.sizes,
            "teachers": answers.teachers,
            "vectors": vectors,
            "transfer": answers.transfer.digest(),
            "test": answers.test.digest(),
        },
    )


def read_checkpoint(folder: RunFolder, settings: ProtocolSettings) -> Answers | None:
    """Return the answers of the checkpoint; None where none is, or its files have changed.

    Changed answers are thrown away, so that the parties are asked for them again.
    """
    if not folder.checkpoint.is_file():
        return None
    checkpoint = read_json(folder.checkpoint)
    sizes = {party: int(rows) for party, rows in checkpoint["sizes"].items()}
    try:
        answers = Answers.read(
            *settings.stores(folder),
            sizes=sizes,
            vectors=checkpoint["vectors"],
            teachers=checkpoint["teachers"],
        )
        digests = (answers.transfer.digest(), answers.test.digest())
        if digests == (checkpoint["transfer"], checkpoint["test"]):
            return answers
    except (OSError, ValueError):  # a file is gone or torn
        pass
    folder.warn("stored answers had changed, so the parties were asked for them again")
    for place in (folder.intake, folder.evaluation):
        shutil.rmtree(place, ignore_errors=True)
    return None

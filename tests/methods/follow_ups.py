"""Made-up answers to the follow-up questions of a method, for tests without parties."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedkd.protocol.intake import Intake
from fedkd.subclass.question import Question


def answer_follow_ups(
    intake: Intake,
    questions: Sequence[Question],
    draw: np.random.Generator,
    *,
    width: int = 16,
    lost: dict[int, slice] | None = None,
) -> None:
    """Write what every party of an intake says to some questions.

    Args:
        intake: with the probabilities already.
        questions: what else is asked.
        draw: what values are drawn from.
        width: of the first party's embeddings; each further one has one more.
        lost: rows that a party did not deliver, by its number.
    """
    for question in questions:
        for number, party in enumerate(intake.parties):
            shape: tuple[int, ...] = (intake.rows, width + number)
            if question.kind == "subclasses":
                shape = (intake.rows, intake.labels, question.split.subclasses)
            values = draw.normal(size=shape)
            if question.kind == "subclasses":
                values = np.exp(values) / np.exp(values).sum(axis=2, keepdims=True)
            values[(lost or {}).get(number, slice(0, 0))] = np.nan
            np.save(intake.folder / party / f"{question.name}.npy", values.astype(np.float32))

"""Made-up answers to the follow-up questions of a method, for tests without clients."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fedkd.protocol.predictions import TeacherPredictions
from fedkd.subclass.query import FollowUpQuery


def answer_follow_ups(
    intake: TeacherPredictions,
    questions: Sequence[FollowUpQuery],
    draw: np.random.Generator,
    *,
    width: int = 16,
    lost: dict[int, slice] | None = None,
) -> None:
    """Write what every client of an intake says to some questions.

    Args:
        intake: with the probabilities already.
        questions: what else is asked.
        draw: what values are drawn from.
        width: of the first client's embeddings; each further one has one more.
        lost: rows that a client did not deliver, by its number.
    """
    for question in questions:
        for number, client in enumerate(intake.clients):
            shape: tuple[int, ...] = (intake.num_samples, width + number)
            if question.kind == "subclasses":
                shape = (intake.num_samples, intake.num_classes, question.split.subclasses)
            values = draw.normal(size=shape)
            if question.kind == "subclasses":
                values = np.exp(values) / np.exp(values).sum(axis=2, keepdims=True)
            values[(lost or {}).get(number, slice(0, 0))] = np.nan
            np.save(intake.folder / client / f"{question.name}.npy", values.astype(np.float32))

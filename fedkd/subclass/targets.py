"""From teachers' answers to a follow-up question to a distribution over subclasses."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.errors import ScenarioError, expected
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.subclass.assignment import SubclassConfig, subclass_conditionals
from fedkd.subclass.query import FollowUpQuery


def tempered_subclasses(
    consensus: Float64Array, conditional: Float64Array, beta: float, temperature: float
) -> Float64Array:
    """Return softmax(z/τ) over all subclasses of teachers that learned them.

    Their logits z are, but for a constant of the row, log p̄ + log softmax_s(β log r).

    Args:
        consensus: p̄, (rows, labels).
        conditional: r = softmax_s(z/β), (rows, heads, labels, S).
        beta: β, at which the teachers sent them.
        temperature: τ.
    """
    with np.errstate(divide="ignore"):  # a subclass of probability 0 has the logit −∞
        inside = np.log(softmax(beta * np.log(conditional)))
    scores = np.log(consensus)[:, None, :, None] + inside
    return softmax(scores.reshape(*scores.shape[:2], -1), temperature).reshape(scores.shape)


def read_follow_ups(predictions: TeacherPredictions, query: FollowUpQuery) -> list[Float64Array]:
    """Return every teacher's answer (rows, …) float64; NaN in rows that it did not deliver."""
    return [
        np.asarray(predictions.read_follow_up(p, query.name), np.float64)
        for p in predictions.clients
    ]


def split_embeddings(
    predictions: TeacherPredictions,
    query: FollowUpQuery,
    consensus: Float64Array,
    split: SubclassConfig,
) -> Float64Array:
    """Return r (rows, teachers, labels, S) of embeddings that the server splits.

    A client has projected its embeddings before they left.

    Args:
        predictions: the teachers' answers.
        query: the follow-up question that they answered.
        consensus: of the teachers on the labels, (rows, labels).
        split: how subclasses are made.
    """
    split = replace(split, null_projection=False)
    result = np.full(
        (
            predictions.num_samples,
            len(predictions.clients),
            predictions.num_classes,
            split.subclasses,
        ),
        np.nan,
    )
    answers = read_follow_ups(predictions, query)
    for teacher, (client, embeddings) in enumerate(zip(predictions.clients, answers, strict=True)):
        rows = np.flatnonzero(~np.isnan(embeddings).any(axis=1))
        if len(rows):
            no_head = np.zeros((predictions.num_classes, embeddings.shape[1]))
            result[rows, teacher] = subclass_conditionals(
                embeddings[rows], no_head, consensus[rows], split, client
            )
    return result


def oracle_subclasses(
    predictions: TeacherPredictions, consensus: Float64Array
) -> tuple[Float64Array, tuple[str, ...]]:
    """Return r of true fine labels, one-hot within the label that a fine label belongs to."""
    if predictions.fine_labels is None:
        raise ScenarioError(
            expected(
                "splitter",
                "oracle",
                "come with fine labels of the transfer rows",
                "data.domain_column = the column of fine labels, or another splitter",
            )
        )
    names, fine_labels = np.unique(predictions.fine_labels, return_inverse=True)
    votes = np.stack([consensus[fine_labels == index].mean(axis=0) for index in range(len(names))])
    owner = votes.argmax(axis=1)
    place = np.array([int((owner[:i] == label).sum()) for i, label in enumerate(owner)])
    count = int(np.bincount(owner).max())
    result = np.full((predictions.num_samples, predictions.num_classes, count), 1 / count)
    result[np.arange(predictions.num_samples), owner[fine_labels]] = np.eye(count)[
        place[fine_labels]
    ]
    return result[:, None], (f"true fine labels were used: {len(names)}, an upper bound",)


def missing_subclass_warnings(
    predictions: TeacherPredictions, replies: Sequence[Float64Array]
) -> tuple[str, ...]:
    """Name the teachers and labels that had too few rows for every subclass."""
    notes = []
    for client, answer in zip(predictions.clients, replies, strict=True):
        counts = (np.nan_to_num(answer).max(axis=0) > 0).sum(axis=1)
        notes += [
            f"{client}: label {label} has {count} of {answer.shape[2]} subclasses, for want of rows"
            for label, count in enumerate(counts.tolist())
            if 0 < count < answer.shape[2]
        ]
    return tuple(notes)

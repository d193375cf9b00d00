"""The outcome of a classification round, and the aggregation of predictions for each method."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.aggregation.priors import apply_aggregation_config, apply_same_aggregation
from fedkd.aggregation.robust import AgreementScores
from fedkd.methods.base import Method
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.run_directory import RunDirectory
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.transport.ground_cost import LabelSpace

from .protocol import ClientReplies


@dataclass(frozen=True)
class RoundOutcome:
    """What a round came to.

    Attributes:
        folder: where its files are.
        methods: The distillation methods, the main one first.
        replies: what the clients answered.
        method_predictions: the answers for the transfer set as each method reads them, by method key.
        agreement_scores: how the teachers' answers go with each other.
        students: each student's probabilities on the test set (rows, labels), by method key.
        ensembles: those of the teachers as each method's targets combine them; a method is absent
            where that is unknown.
    """

    folder: RunDirectory
    methods: tuple[Method, ...]
    replies: ClientReplies
    method_predictions: Mapping[str, TeacherPredictions]
    agreement_scores: AgreementScores
    students: Mapping[str, Float64Array]
    ensembles: Mapping[str, Float32Array]


def method_views(
    clients: TeacherPredictions,
    everyone: TeacherPredictions,
    methods: Sequence[Method],
    settings: AggregationConfig,
    *,
    agreement_scores: AgreementScores,
) -> dict[str, TeacherPredictions]:
    """Return the intake as each method reads it, by method key.

    Args:
        clients: their answers, for methods with follow-up questions, which they alone are asked.
        everyone: those with the server's own teacher, or the same again.
        methods: the students that are to be taught.
        settings: the scenario's ``[aggregation]``.
        agreement_scores: of the clients' answers.
    """
    same = everyone is clients
    wanted = {
        m.key: (same or bool(m.planned_follow_ups), settings.for_method(m.aggregation))
        for m in methods
    }
    views = {
        (alone, combination): apply_aggregation_config(clients, combination, agreement_scores)
        if alone
        else apply_aggregation_config(everyone, combination)
        for alone, combination in dict.fromkeys(wanted.values())
    }
    return {key: views[combination] for key, combination in wanted.items()}


def method_ensembles(
    methods: Sequence[Method],
    test: TeacherPredictions,
    views: Mapping[str, TeacherPredictions],
    spaces: Mapping[str, LabelSpace],
) -> dict[str, Float32Array]:
    """Return what the teachers say of the test set as each method combines them, by method key."""
    ensembles = {}
    for method in methods:
        intake = apply_same_aggregation(test, views[method.key])
        probs = None if intake is None else method.ensemble(intake, spaces[method.key])
        if probs is not None:
            ensembles[method.key] = probs
    return ensembles


def with_true_subclasses(
    predictions: TeacherPredictions, folder: RunDirectory, rows: slice
) -> TeacherPredictions:
    """Return the intake with the transfer rows' true subclasses where a simulation has them.

    They serve reference splitters alone; a deployed server's folder holds none.
    """
    if not folder.test_labels.is_file():
        return predictions
    with np.load(folder.test_labels, allow_pickle=False) as arrays:
        return (
            replace(predictions, fine_labels=arrays["fine"][rows])
            if "fine" in arrays
            else predictions
        )

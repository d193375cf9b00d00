"""The outcome of a classification round, and the aggregation of predictions for each method."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd.aggregation.priors import combine_alike, combine_as
from fedkd.aggregation.robust import Conformity
from fedkd.arrays import Float32Array, Float64Array
from fedkd.methods.base import Method
from fedkd.protocol.intake import Intake
from fedkd.run_folder import RunFolder
from fedkd.scenario.targets import Combination
from fedkd.transport.ground_cost import LabelSpace

from .protocol import Answers


@dataclass(frozen=True)
class RoundOutcome:
    """What a round came to.

    Attributes:
        folder: where its files are.
        methods: The distillation methods, the main one first.
        answers: what the parties answered.
        views: the answers for the transfer set as each method reads them, by method key.
        conformity: how the teachers' answers go with each other.
        students: each student's probabilities on the test set (rows, labels), by method key.
        ensembles: those of the teachers as each method's targets combine them; a method is absent
            where that is unknown.
    """

    folder: RunFolder
    methods: tuple[Method, ...]
    answers: Answers
    views: Mapping[str, Intake]
    conformity: Conformity
    students: Mapping[str, Float64Array]
    ensembles: Mapping[str, Float32Array]


def method_views(
    parties: Intake,
    everyone: Intake,
    methods: Sequence[Method],
    settings: Combination,
    *,
    conformity: Conformity,
) -> dict[str, Intake]:
    """Return the intake as each method reads it, by method key.

    Args:
        parties: their answers, for methods with follow-up questions, which they alone are asked.
        everyone: those with the server's own teacher, or the same again.
        methods: the students that are to be taught.
        settings: the scenario's ``[targets]``.
        conformity: of the parties' answers.
    """
    same = everyone is parties
    wanted = {
        m.key: (same or bool(m.planned_follow_ups), settings.for_method(m.combination))
        for m in methods
    }
    views = {
        (alone, combination): combine_as(parties, combination, conformity)
        if alone
        else combine_as(everyone, combination)
        for alone, combination in dict.fromkeys(wanted.values())
    }
    return {key: views[combination] for key, combination in wanted.items()}


def method_ensembles(
    methods: Sequence[Method],
    test: Intake,
    views: Mapping[str, Intake],
    spaces: Mapping[str, LabelSpace],
) -> dict[str, Float32Array]:
    """Return what the teachers say of the test set as each method combines them, by method key."""
    ensembles = {}
    for method in methods:
        intake = combine_alike(test, views[method.key])
        probs = None if intake is None else method.ensemble(intake, spaces[method.key])
        if probs is not None:
            ensembles[method.key] = probs
    return ensembles


def with_true_subclasses(intake: Intake, folder: RunFolder, rows: slice) -> Intake:
    """Return the intake with the transfer rows' true subclasses where a simulation has them.

    They serve reference splitters alone; a deployed server's folder holds none.
    """
    if not folder.truth.is_file():
        return intake
    with np.load(folder.truth, allow_pickle=False) as arrays:
        return replace(intake, fine_labels=arrays["fine"][rows]) if "fine" in arrays else intake

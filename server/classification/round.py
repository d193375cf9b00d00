"""One round: ask the parties, combine their answers, and distil a student for each method."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd.aggregation.priors import combine_alike, combine_as, mean_answers
from fedkd.aggregation.robust import Conformity, measure_conformity
from fedkd.arrays import Float32Array, Float64Array
from fedkd.methods.base import Method
from fedkd.methods.secure_sum import SumPlan
from fedkd.protocol.intake import Intake
from fedkd.run_folder import RunFolder
from fedkd.scenario.targets import Combination
from fedkd.transport.ground_cost import LabelSpace

from ..requests import RequestDispatcher
from .checkpoint import read_checkpoint, write_checkpoint
from .distil import DistillationTask, StudentTrainer
from .follow_up import ask_follow_up
from .own_teacher import OwnTeacher
from .protocol import Answers, ProtocolSettings, probability_store, run_protocol
from .recall import forget_recalled, recall_answers
from .secure_sum import run_secure_protocol


@dataclass(frozen=True)
class RoundOutcome:
    """What a round came to.

    Attributes:
        folder: where its files are.
        answers: what the parties answered.
        views: the answers for the transfer set as each method reads them, by method key.
        conformity: how the teachers' answers go with each other.
        students: each student's probabilities on the test set (rows, labels), by method key.
        ensembles: those of the teachers as each method's targets combine them; a method is absent
            where that is unknown.
    """

    folder: RunFolder
    answers: Answers
    views: Mapping[str, Intake]
    conformity: Conformity
    students: Mapping[str, Float64Array]
    ensembles: Mapping[str, Float32Array]


@dataclass(frozen=True)
class RoundRunner:
    """What all rounds of a run have in common.

    Attributes:
        methods: in the scenario's order, the main one first.
        space_of: the label space of each, by its key.
        targets: how answers are combined.
        summed: what parties do before a secure sum. None: each answer comes by itself.
        transfer: texts of the transfer set.
        test: texts of the public test set.
        trainer: trains the students.
        own: the server's own teacher, if it has one.
        dispatcher: sends the requests.
    """

    methods: tuple[Method, ...]
    space_of: Mapping[str, LabelSpace]
    targets: Combination
    summed: SumPlan | None
    transfer: Sequence[str]
    test: Sequence[str]
    trainer: StudentTrainer
    own: OwnTeacher | None
    dispatcher: RequestDispatcher

    def run(
        self, settings: ProtocolSettings, folder: RunFolder, last: RunFolder | None = None
    ) -> RoundOutcome:
        """Carry out a round, or read what is complete of it.

        Args:
            settings: what the parties are asked for.
            folder: where the round's files lie.
            last: the round before, as whose students these begin.
        Raises:
            QuorumError: too few parties answer.
        """
        self.dispatcher.folder = folder
        methods, own = self.methods, self.own
        with folder.stage("parties"):
            answers, views, conformity = self._ask(settings, folder)
        students = self._trainer(settings, folder, last).distil_all(
            [DistillationTask(m, views[m.key], self.space_of[m.key]) for m in methods]
        )
        test_answers = own.join(answers.test, "test") if own else answers.test
        ensembles = _ensembles(methods, test_answers, views, self.space_of)
        return RoundOutcome(folder, answers, views, conformity, students, ensembles)

    def _ask(
        self, settings: ProtocolSettings, folder: RunFolder
    ) -> tuple[Answers, dict[str, Intake], Conformity]:
        """Return what the parties answer, as it came and as each method reads it."""
        methods, own, dispatcher = self.methods, self.own, self.dispatcher
        checkpoint = read_checkpoint(folder, settings, self.transfer, self.test)
        if checkpoint is not None:
            answers = checkpoint
        elif self.summed is None:
            forget_recalled(folder)
            answers = run_protocol(dispatcher, settings, self.transfer, self.test)
            if settings.turn is not None and settings.turn.earlier is not None:
                answers = recall_answers(
                    *(answers, settings.turn.earlier),
                    folder=folder,
                    settings=settings,
                    transfer=self.transfer,
                    test=self.test,
                )
        else:
            answers = run_secure_protocol(
                dispatcher, settings, self.transfer, self.test, self.summed
            )
        store = probability_store(folder, "transfer", self.transfer, settings)
        intake = _with_true_subclasses(answers.transfer, folder, slice(*store.public.rows))
        conformity = measure_conformity(intake, mean_answers(intake))
        everyone = own.join(intake, "transfer") if own else intake
        views = _views(intake, everyone, methods, self.targets, conformity=conformity)
        if checkpoint is None:
            spaces = self.space_of
            questions = [q for m in methods for q in m.follow_ups(views[m.key], spaces[m.key])]
            ask_follow_up(dispatcher, store, questions, intake.parties, settings.quorum)
            write_checkpoint(folder, answers)
        return answers, views, conformity

    def _trainer(
        self, settings: ProtocolSettings, folder: RunFolder, last: RunFolder | None
    ) -> StudentTrainer:
        """Return what trains a round's students on the rows that it has asked about."""
        trainer = replace(self.trainer, folder=folder, last=last)
        if settings.turn is None or settings.turn.rows is None:
            return trainer
        rows = slice(*settings.turn.rows)
        return replace(trainer, transfer=trainer.transfer[rows], vocabulary=trainer.transfer)


def _views(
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


def _ensembles(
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


def _with_true_subclasses(intake: Intake, folder: RunFolder, rows: slice) -> Intake:
    """Return the intake with the transfer rows' true subclasses where a simulation has them.

    They serve reference splitters alone; a deployed server's folder holds none.
    """
    if not folder.truth.is_file():
        return intake
    with np.load(folder.truth, allow_pickle=False) as arrays:
        return replace(intake, fine_labels=arrays["fine"][rows]) if "fine" in arrays else intake

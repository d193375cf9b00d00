"""The server side of a classification run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from fedkd.aggregation.digest import measure_agreement
from fedkd.aggregation.priors import mean_answers
from fedkd.aggregation.robust import Conformity, measure_conformity
from fedkd.classification.label_spaces import label_spaces
from fedkd.data.server_rows import ServerRows
from fedkd.methods import needs_bias, parse_methods
from fedkd.methods.base import Method
from fedkd.methods.secure_sum import after_secure_sum, plan_secure_sum
from fedkd.models import parse_model
from fedkd.protocol.intake import Intake
from fedkd.report.results import SeedResult
from fedkd.run_folder import RunFolder
from fedkd.scenario.rounds import Until
from fedkd.scenario.tables import Scenario

from ..task import Draw, RunContext
from .at_parties import measure_at_parties
from .checkpoint import read_checkpoint, write_checkpoint
from .digest import make_digest
from .distil import DistillationTask, StudentTrainer
from .follow_up import ask_follow_up
from .own_teacher import OwnTeacher
from .protocol import Answers, ProtocolSettings, run_protocol
from .recall import forget_recalled, recall_answers
from .result import evaluate_classifiers
from .round import RoundOutcome, method_ensembles, method_views, with_true_subclasses
from .secure_sum import run_secure_protocol


class ClassificationServer:
    """Implements :class:`server.task.ServerTask` for classifiers."""

    def __init__(self, context: RunContext) -> None:
        scenario, folder = context.scenario, context.folder
        methods, targets = parse_methods(scenario.method), scenario.targets
        self.summed = plan_secure_sum(methods, targets, scenario.privacy, scenario.parties.count)
        if self.summed is not None:
            methods = after_secure_sum(methods, targets, self.summed)
        self.context, self.methods = context, methods
        self.settings = protocol_settings(context, methods)
        spaces = label_spaces(scenario.labels, methods, context.manifest, folder.root / "cache")
        geometry = scenario.labels.geometry
        self.space = spaces[geometry]
        self.space_of = {m.key: spaces[m.label_geometry or geometry] for m in methods}
        student = parse_model(scenario.student, "student")
        texts = context.transfer.texts, context.test.texts
        trainer = StudentTrainer(folder, student, self.settings.labels, context.seed, *texts)
        self.own = _open_own_teacher(scenario, trainer)
        self.trainer = self.own.prepare(trainer) if self.own else trainer

    def run_round(self, draw: Draw, history: Sequence[RoundOutcome]) -> RoundOutcome:
        """Collect and aggregate predictions, then distill, starting from the last students."""
        folder, last = draw.folder, history[-1] if history else None
        settings = self._round_settings(draw, history)
        with folder.stage("parties"):
            answers, views, conformity = self._ask(settings, folder, last)
        trainer = replace(self.trainer, folder=folder, last=last.folder if last else None)
        if settings.transfer.asked is not None:
            rows = slice(*settings.transfer.asked)
            trainer = replace(trainer, transfer=trainer.transfer[rows], vocabulary=trainer.transfer)
        students = trainer.distil_all(
            [DistillationTask(m, views[m.key], self.space_of[m.key]) for m in self.methods]
        )
        test_answers = self.own.join(answers.test, "test") if self.own else answers.test
        ensembles = method_ensembles(self.methods, test_answers, views, self.space_of)
        return RoundOutcome(folder, self.methods, answers, views, conformity, students, ensembles)

    def score(self, outcome: RoundOutcome) -> float:
        """Return the teachers' agreement, or the main student's score on the server's data."""
        if (self.context.rounds.until or Until()).measure == "agreement":
            return measure_agreement(outcome.answers.transfer)
        assert self.own is not None, "checked with the scenario"
        return self.own.judge(outcome.folder.student(self.methods[0].key))

    def evaluate(self, history: Sequence[RoundOutcome]) -> SeedResult:
        """Evaluate all models on the test set and, if configured, the main student on clients."""
        context, scenario = self.context, self.context.scenario
        at_parties = None
        if scenario.parties.measure_student:
            student = history[-1].folder.student(self.methods[0].key)
            tells = scenario.privacy is None or not scenario.privacy.secure_sum
            with context.folder.stage("student at the parties"):
                at_parties = measure_at_parties(
                    context.dispatcher, student, context.parties, context.label_id, tells=tells
                )
        references = self.own.references if self.own else {}
        return evaluate_classifiers(context, history, self.space, references, at_parties)

    def _round_settings(self, draw: Draw, history: Sequence[RoundOutcome]) -> ProtocolSettings:
        rounds, size = self.context.rounds, len(self.trainer.transfer)
        digest = None
        if history:
            last, method = history[-1], self.methods[0]
            consensus = method.ensemble(last.views[method.key], self.space_of[method.key])
            assert consensus is not None, "checked with the scenario"
            last_rows = rounds.slice_of(draw.number - 1, size)
            digest = make_digest(rounds, last.answers.transfer, consensus, last_rows)
        rows = rounds.slice_of(draw.number, size) if rounds.rows else None
        return replace(
            self.settings,
            quorum=draw.quorum,
            transfer=replace(self.settings.transfer, asked=rows),
            absent=frozenset(self.context.parties) - draw.parties,
            known=frozenset(party for outcome in history for party in outcome.answers.sizes),
            digest=digest,
        )

    def _ask(
        self, settings: ProtocolSettings, folder: RunFolder, last: RoundOutcome | None
    ) -> tuple[Answers, dict[str, Intake], Conformity]:
        """Return what the parties answer, as it came and as each method reads it."""
        methods, own, dispatcher = self.methods, self.own, self.context.dispatcher
        checkpoint = read_checkpoint(folder, settings)
        if checkpoint is not None:
            answers = checkpoint
        elif self.summed is None:
            forget_recalled(folder)
            answers = run_protocol(dispatcher, settings)
            if last is not None and self.context.rounds.keep_answers:
                answers = recall_answers(answers, last.answers, folder=folder, settings=settings)
        else:
            answers = run_secure_protocol(dispatcher, settings, self.summed)
        store, _ = settings.stores(folder)
        intake = with_true_subclasses(answers.transfer, folder, slice(*store.public.rows))
        conformity = measure_conformity(intake, mean_answers(intake))
        everyone = own.join(intake, "transfer") if own else intake
        targets = self.context.scenario.targets
        views = method_views(intake, everyone, methods, targets, conformity=conformity)
        if checkpoint is None:
            spaces = self.space_of
            questions = [q for m in methods for q in m.follow_ups(views[m.key], spaces[m.key])]
            ask_follow_up(dispatcher, store, questions, intake.parties, settings.quorum)
            write_checkpoint(folder, answers)
        return answers, views, conformity


def _open_own_teacher(scenario: Scenario, trainer: StudentTrainer) -> OwnTeacher | None:
    """Return the global model, trained unless it is there; None without ``[server]``."""
    if scenario.server is None:
        return None
    with trainer.folder.stage("global model"):
        return OwnTeacher.open(scenario.server, scenario.release, trainer)


def protocol_settings(context: RunContext, methods: Sequence[Method]) -> ProtocolSettings:
    """Return the protocol settings that cover the needs of all methods."""
    scenario = context.scenario
    pretrains = scenario.server is not None and scenario.server.pretrain_teachers
    biased = needs_bias(methods, scenario.targets)
    return ProtocolSettings(
        parties=context.parties,
        quorum=context.quorum,
        labels=tuple(context.manifest.labels),
        transfer=context.transfer,
        test=context.test,
        labelled=ServerRows.read(context.folder.server).learnt if pretrains else None,
        bias_inputs=scenario.release.bias_inputs if biased else None,
        deliver=scenario.data.transfer.delivery == "server",
        density_ratios=scenario.needs_density_ratios,
        measure=scenario.run.references,
    )

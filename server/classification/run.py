"""The server side of a classification run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from fedkd.aggregation.personalized import mean_agreement
from fedkd.aggregation.priors import mean_predictions
from fedkd.aggregation.robust import AgreementScores, compute_agreement_scores
from fedkd.classification.label_spaces import build_label_spaces
from fedkd.data.server_data import ServerDataset
from fedkd.methods import needs_bias, parse_methods
from fedkd.methods.base import Method
from fedkd.methods.secure_aggregation import adapt_to_secure_aggregation, plan_secure_aggregation
from fedkd.models import parse_model
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.report.results import SeedResult
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.rounds import EarlyStoppingConfig

from ..task import ClientSample, RunContext
from .checkpoint import read_checkpoint, write_checkpoint
from .client_evaluation import evaluate_on_clients
from .consensus import build_consensus
from .distill import DistillationTask, StudentTrainer
from .follow_up import request_follow_ups
from .protocol import ClientReplies, ProtocolSettings, run_protocol
from .result import evaluate_classifiers
from .round import RoundOutcome, method_ensembles, method_views, with_true_subclasses
from .secure_aggregation import run_secure_protocol
from .server_teacher import ServerTeacher
from .stale_predictions import add_stale_predictions, clear_stale_predictions


class ClassificationServer:
    """Implements :class:`server.task.ServerTask` for classifiers."""

    def __init__(self, context: RunContext) -> None:
        scenario, folder = context.scenario, context.folder
        methods, targets = parse_methods(scenario.method), scenario.aggregation
        self.summed = plan_secure_aggregation(
            methods, targets, scenario.privacy, scenario.clients.count
        )
        if self.summed is not None:
            methods = adapt_to_secure_aggregation(methods, targets, self.summed)
        self.context, self.methods = context, methods
        self.settings = protocol_settings(context, methods)
        spaces = build_label_spaces(
            scenario.labels, methods, context.manifest, folder.root / "cache"
        )
        geometry = scenario.labels.geometry
        self.space = spaces[geometry]
        self.space_of = {m.key: spaces[m.label_geometry or geometry] for m in methods}
        student = parse_model(scenario.student, "student")
        texts = context.transfer.texts, context.test.texts
        trainer = StudentTrainer(folder, student, self.settings.class_names, context.seed, *texts)
        self.own = _open_own_teacher(scenario, trainer)
        self.trainer = self.own.configure_trainer(trainer) if self.own else trainer

    def run_round(self, draw: ClientSample, history: Sequence[RoundOutcome]) -> RoundOutcome:
        """Collect and aggregate predictions, then distill, starting from the last students."""
        folder, last = draw.folder, history[-1] if history else None
        settings = self._round_settings(draw, history)
        with folder.stage("clients"):
            answers, views, conformity = self._ask(settings, folder, last)
        trainer = replace(self.trainer, folder=folder, previous_round=last.folder if last else None)
        if settings.transfer.query_range is not None:
            rows = slice(*settings.transfer.query_range)
            trainer = replace(
                trainer, transfer=trainer.transfer[rows], vocab_texts=trainer.transfer
            )
        students = trainer.distill_all(
            [DistillationTask(m, views[m.key], self.space_of[m.key]) for m in self.methods]
        )
        test_answers = self.own.add_predictions(answers.test, "test") if self.own else answers.test
        ensembles = method_ensembles(self.methods, test_answers, views, self.space_of)
        return RoundOutcome(folder, self.methods, answers, views, conformity, students, ensembles)

    def score(self, outcome: RoundOutcome) -> float:
        """Return the teachers' agreement, or the main student's score on the server's data."""
        if (self.context.rounds.early_stopping or EarlyStoppingConfig()).metric == "agreement":
            return mean_agreement(outcome.replies.transfer)
        assert self.own is not None, "checked with the scenario"
        return self.own.score_student(outcome.folder.student(self.methods[0].key))

    def evaluate(self, history: Sequence[RoundOutcome]) -> SeedResult:
        """Evaluate all models on the test set and, if configured, the main student on clients."""
        context, scenario = self.context, self.context.scenario
        at_clients = None
        if scenario.clients.evaluate_student:
            student = history[-1].folder.student(self.methods[0].key)
            tells = scenario.privacy is None or not scenario.privacy.secure_aggregation
            with context.folder.stage("client evaluation"):
                at_clients = evaluate_on_clients(
                    context.dispatcher,
                    student,
                    context.clients,
                    context.label_id,
                    report_metrics=tells,
                )
        references = self.own.baselines if self.own else {}
        return evaluate_classifiers(context, history, self.space, references, at_clients)

    def _round_settings(
        self, draw: ClientSample, history: Sequence[RoundOutcome]
    ) -> ProtocolSettings:
        rounds, size = self.context.rounds, len(self.trainer.transfer)
        digest = None
        if history:
            last, method = history[-1], self.methods[0]
            consensus = method.ensemble(
                last.method_predictions[method.key], self.space_of[method.key]
            )
            assert consensus is not None, "checked with the scenario"
            last_rows = rounds.get_row_range(draw.round_index - 1, size)
            digest = build_consensus(rounds, last.replies.transfer, consensus, last_rows)
        rows = rounds.get_row_range(draw.round_index, size) if rounds.samples_per_round else None
        return replace(
            self.settings,
            quorum=draw.quorum,
            transfer=replace(self.settings.transfer, query_range=rows),
            absent=frozenset(self.context.clients) - draw.clients,
            known=frozenset(
                client for outcome in history for client in outcome.replies.client_sizes
            ),
            consensus=digest,
        )

    def _ask(
        self, settings: ProtocolSettings, folder: RunDirectory, last: RoundOutcome | None
    ) -> tuple[ClientReplies, dict[str, TeacherPredictions], AgreementScores]:
        """Return what the clients answer, as it came and as each method reads it."""
        methods, own, dispatcher = self.methods, self.own, self.context.dispatcher
        checkpoint = read_checkpoint(folder, settings)
        if checkpoint is not None:
            answers = checkpoint
        elif self.summed is None:
            clear_stale_predictions(folder)
            answers = run_protocol(dispatcher, settings)
            if last is not None and self.context.rounds.reuse_stale_predictions:
                answers = add_stale_predictions(
                    answers, last.replies, folder=folder, settings=settings
                )
        else:
            answers = run_secure_protocol(dispatcher, settings, self.summed)
        store, _ = settings.stores(folder)
        intake = with_true_subclasses(answers.transfer, folder, slice(*store.public.row_range))
        conformity = compute_agreement_scores(intake, mean_predictions(intake))
        everyone = own.add_predictions(intake, "transfer") if own else intake
        targets = self.context.scenario.aggregation
        views = method_views(intake, everyone, methods, targets, agreement_scores=conformity)
        if checkpoint is None:
            spaces = self.space_of
            questions = [
                q for m in methods for q in m.follow_up_queries(views[m.key], spaces[m.key])
            ]
            request_follow_ups(dispatcher, store, questions, intake.clients, settings.quorum)
            write_checkpoint(folder, answers)
        return answers, views, conformity


def _open_own_teacher(scenario: Scenario, trainer: StudentTrainer) -> ServerTeacher | None:
    """Return the global model, trained unless it is there; None without ``[server]``."""
    if scenario.server is None:
        return None
    with trainer.folder.stage("server model"):
        return ServerTeacher.load_or_train(scenario.server, scenario.release, trainer)


def protocol_settings(context: RunContext, methods: Sequence[Method]) -> ProtocolSettings:
    """Return the protocol settings that cover the needs of all methods."""
    scenario = context.scenario
    pretrains = scenario.server is not None and scenario.server.pretrain_teachers
    biased = needs_bias(methods, scenario.aggregation)
    return ProtocolSettings(
        clients=context.clients,
        quorum=context.quorum,
        class_names=tuple(context.manifest.class_names),
        transfer=context.transfer,
        test=context.test,
        labeled=ServerDataset.read(context.folder.server).train if pretrains else None,
        num_bias_inputs=scenario.release.num_bias_inputs if biased else None,
        send_texts=scenario.data.transfer.delivery == "server",
        density_ratios=scenario.needs_density_ratios,
        evaluate=scenario.run.baselines,
    )

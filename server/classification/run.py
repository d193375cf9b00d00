"""The server side of a classification run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

from fedkd._utils.files import read_json_or_none
from fedkd.aggregation.priors import mean_predictions
from fedkd.aggregation.robust import AgreementScores, check_variation, compute_agreement_scores
from fedkd.app.report.results import SeedResult
from fedkd.app.tasks.classification.label_sets import resolve_label_sets
from fedkd.app.tasks.classification.label_spaces import build_label_spaces, declared_positive
from fedkd.app.tasks.classification.synthetic import uses_generator_teacher
from fedkd.app.tasks.classification.transfer import student_samples
from fedkd.data.bins import Bins
from fedkd.data.labels import LabelSpec
from fedkd.data.server_config import GENERATOR_BASELINE
from fedkd.data.types import to_inputs
from fedkd.data.types.spec import InputSpec
from fedkd.federation.privacy.config import sends_only_statistics, uses_prototypes
from fedkd.federation.privacy.secure_aggregation.plan import (
    adapt_to_secure_aggregation,
)
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods import needs_bias, parse_methods
from fedkd.methods.base import Method, follow_up_queries
from fedkd.methods.training import default_positive
from fedkd.models import parse_model
from fedkd.models.standalone import make_standalone

from ..store import PublicSet
from ..task import ClientSample, RunContext
from .agreement import evaluate_agreement
from .calibration import with_calibration_facts
from .checkpoint import read_checkpoint, write_checkpoint
from .client_evaluation import evaluate_on_clients
from .consensus import Consensus
from .distill import StudentTrainer
from .follow_up import request_follow_ups
from .protocol import ClientReplies, ProtocolSettings, run_protocol
from .prototypes import (
    run_prototype_protocol,
    save_statistics,
    start_from_prototypes,
    store_classifier,
)
from .result import evaluate_classifiers
from .round import (
    RoundOutcome,
    method_ensembles,
    method_views,
    warn_about_untaught_classes,
    with_statistics,
    with_true_subclasses,
)
from .secure_aggregation import run_secure_protocol, weigh_server_teacher
from .server_teacher import ServerTeacher
from .synthetic import sample_transfer_set


class ClassificationServer:
    """Implements :class:`server.task.ServerTask` for classifiers."""

    def __init__(self, context: RunContext) -> None:
        scenario = context.scenario
        folder = context.folder
        methods = parse_methods(scenario.method)
        aggregation = scenario.aggregation
        self.secagg = scenario.secure_plan
        if self.secagg is not None:
            methods = adapt_to_secure_aggregation(methods, aggregation, self.secagg)
        self.context = context
        self.methods = methods
        self.uses_prototypes = uses_prototypes(scenario.privacy)
        self.has_teachers = not sends_only_statistics(scenario.privacy)
        self.generator = sample_transfer_set(context)
        self.settings = protocol_settings(context, methods)
        if self.generator is not None:
            self.settings = replace(self.settings, generator=self.generator.fields)
        spaces = build_label_spaces(scenario.labels, methods, context.manifest, folder.cache.root)
        geometry = scenario.labels.geometry
        self.space = spaces[geometry]
        own = resolve_label_sets(scenario.labels, context.manifest, context.clients)
        self.label_sets = {client: label_set.groups for client, label_set in own.items()}
        self.method_spaces = {m.key: spaces[m.requirements.geometry or geometry] for m in methods}
        student = parse_model(scenario.student, "student")
        data = scenario.data
        transfer = to_inputs(context.transfer.inputs)
        test = context.test.inputs
        trainer = StudentTrainer(
            folder, student, self.settings.class_names, context.seed, transfer, test
        )
        has_texts = InputSpec.of(transfer).input_type == "text"
        columns = data.input_columns or ([data.text_column] if has_texts else ())
        trainer = replace(trainer, input_columns=columns, labels=LabelSpec(data.label_column))
        if scenario.labels.bins and (values := spaces[geometry].coordinates) is not None:
            trainer = replace(
                trainer, bins=Bins(scenario.labels.bins, tuple(values[:, 0].tolist()))
            )
        num_queries = context.rounds.num_queries(len(transfer))
        samples = student_samples(scenario, num_queries, context.manifest.num_augmented)
        self.held_out = samples.held_out  # Indices into the samples of a round.
        trainer = replace(trainer, samples=samples, code_version=scenario.run.code_version)
        held_out = samples.held_out
        if held_out:
            train = transfer[[i for i in range(len(transfer)) if i not in held_out]]
            # Clients rebuild the preprocessing of tables and images from the whole transfer set.
            fit_inputs = transfer if transfer.schema else train
            trainer = replace(trainer, test=transfer[held_out], fit_inputs=fit_inputs)
        self.trainer = trainer
        self.teacher: ServerTeacher | None = None
        if scenario.server is not None:
            # Each round may hold out other samples, so the server's baselines predict them all.
            evaluated = replace(trainer, test=transfer) if self.held_out else trainer
            with folder.stage("server model"):
                self.teacher = ServerTeacher(scenario.server, scenario.release, evaluated)
            self.trainer = self.teacher.configure_trainer(trainer)

    def run_round(self, sample: ClientSample, history: Sequence[RoundOutcome]) -> RoundOutcome:
        """Collect predictions and distill the students, warm-starting from the previous round."""
        folder = sample.folder
        last = history[-1] if history else None
        settings = self._round_settings(sample, history)
        with folder.stage("clients"):
            replies, views, agreement = self._collect(settings, folder)
        trainer = replace(self.trainer, folder=folder, previous_round=last.folder if last else None)
        if settings.transfer.query_range is not None:
            rows = slice(*settings.transfer.query_range)
            trainer = replace(trainer, transfer=trainer.transfer[rows], fit_inputs=trainer.transfer)
            if self.held_out:
                trainer = replace(trainer, test=to_inputs(trainer.transfer)[self.held_out])
        if self.uses_prototypes and trainer.init_from is None:
            trainer = start_from_prototypes(trainer, replies.transfer)
        positive = declared_positive(self.context.scenario.labels, self.settings.class_names)
        if positive is None:  # All students share it, so that their metrics are comparable.
            positive = default_positive(views[self.methods[0].key], trainer.samples)
        trainer = replace(trainer, positive=positive)
        students = trainer.distill_all(self.methods, views, self.method_spaces)
        test = replies.test
        if not self.held_out:
            test = self._with_generator(self._with_server_teacher(test, "test"), settings.test)
        ensembles = method_ensembles(self.methods, test, views, self.method_spaces)
        return RoundOutcome(folder, self.methods, replies, views, agreement, students, ensembles)

    def score(self, outcome: RoundOutcome) -> float:
        """Return the first student's log-likelihood on the server's validation set."""
        assert self.teacher is not None, "ensured by scenario validation"
        return self.teacher.score_student(outcome.folder.student(self.methods[0].key))

    def evaluate(self, history: Sequence[RoundOutcome]) -> SeedResult:
        """Evaluate all models on the test set and, if configured, the main student on clients."""
        context = self.context
        scenario = self.context.scenario
        for method in self.methods:
            make_standalone(history[-1].folder.student(method.key), context.folder.cache)
        evaluation = None
        if scenario.clients.evaluate_student:
            student = history[-1].folder.student(self.methods[0].key)
            all_were_trained = self.has_teachers and len(history) == 1
            with context.folder.stage("client evaluation"):
                generator = None if all_were_trained else self.settings.generator
                evaluation = evaluate_on_clients(context, student, generator)
        baselines = self.teacher.baselines if self.teacher else {}
        has_test_set = scenario.data.has_test_set
        if self.generator is not None:
            inputs = (context.test if has_test_set else context.transfer).inputs
            baselines |= {GENERATOR_BASELINE: self.generator.predict_proba(inputs)}
        if not has_test_set:
            return evaluate_agreement(context, history, self.space, baselines, evaluation)
        return evaluate_classifiers(context, history, self.space, baselines, evaluation)

    def _with_generator(
        self, predictions: TeacherPredictions, public: PublicSet
    ) -> TeacherPredictions:
        """Add the generator's classifier to the teachers, if wanted and no client is excluded."""
        context = self.context
        is_wanted = self.has_teachers and uses_generator_teacher(context.scenario)
        excluded = (read_json_or_none(context.folder.origin) or {}).get("excluded")
        if self.generator is None or excluded or not is_wanted:
            return predictions
        return self.generator.add_predictions(predictions, public)

    def _with_server_teacher(
        self, predictions: TeacherPredictions, name: Literal["transfer", "test"]
    ) -> TeacherPredictions:
        """Add the server teacher, if any, to the clients' predictions or to their secure sum."""
        if self.teacher is None or not self.teacher.settings.use_as_teacher:
            return predictions
        predictions = self.teacher.add_predictions(predictions, name)
        if self.secagg is None:
            return predictions
        weighting = self.secagg.weighting
        scheme = weighting.weights if name == "transfer" else "uniform"
        bias = self.teacher.bias() if scheme == "bias" else None
        return weigh_server_teacher(predictions, scheme, weighting.prior_strength, bias)

    def _round_settings(
        self, sample: ClientSample, history: Sequence[RoundOutcome]
    ) -> ProtocolSettings:
        rounds = self.context.rounds
        size = len(self.trainer.transfer)
        consensus = None
        if history:
            last = history[-1]
            method = self.methods[0]
            probs = method.ensemble(
                last.method_predictions[method.key], self.method_spaces[method.key]
            )
            assert probs is not None, "ensured by scenario validation"
            start, stop = rounds.get_row_range(sample.round_index - 1, size)
            if self.held_out:  # Teachers must not train on the samples that evaluate the students.
                stop = start + self.held_out.start
            label_sets = last.replies.transfer.label_sets
            consensus = Consensus((start, stop), probs[: stop - start], label_sets)
        rows = rounds.get_row_range(sample.round_index, size) if rounds.samples_per_round else None
        return replace(
            self.settings,
            quorum=sample.quorum,
            transfer=replace(self.settings.transfer, query_range=rows),
            absent=frozenset(self.context.clients) - sample.clients,
            trained=frozenset(name for outcome in history for name in outcome.replies.client_sizes),
            consensus=consensus,
        )

    def _collect(
        self, settings: ProtocolSettings, folder: RunDirectory
    ) -> tuple[ClientReplies, dict[str, TeacherPredictions], AgreementScores]:
        """Collect or reload client replies, with per-method predictions and teacher agreement."""
        methods = self.methods
        teacher = self.teacher
        dispatcher = self.context.dispatcher
        checkpoint = read_checkpoint(folder, settings)
        if checkpoint is None and self.generator is None:
            save_statistics(self.context)
        if checkpoint is not None:
            replies = checkpoint
        elif self.uses_prototypes:
            replies = run_prototype_protocol(self.context, settings)
        elif self.generator is not None and not self.has_teachers:
            generator = self.generator
            replies = store_classifier(
                folder, settings, generator.predict_proba, generator.num_samples
            )
        elif self.secagg is None:
            replies = run_protocol(dispatcher, settings)
        else:
            is_teacher = teacher is not None and teacher.settings.use_as_teacher
            replies = run_secure_protocol(
                dispatcher,
                settings,
                self.secagg,
                instance_weights=self.context.scenario.needs_instance_weights,
                server_size=len(teacher.dataset) if teacher and is_teacher else None,
            )
        transfer = replace(replies.transfer, label_sets=self.label_sets)
        test = replace(replies.test, label_sets=self.label_sets)
        replies = replace(replies, transfer=transfer, test=test)
        store, _ = settings.stores(folder)
        predictions = with_true_subclasses(replies.transfer, folder, slice(*store.public.row_range))
        predictions = replace(predictions, num_augmented=self.context.manifest.num_augmented)
        agreement = compute_agreement_scores(predictions, mean_predictions(predictions))
        predictions = with_calibration_facts(
            predictions, self.context, self.generator, methods, settings.transfer
        )
        all_teachers = self._with_server_teacher(predictions, "transfer")
        all_teachers = self._with_generator(all_teachers, settings.transfer)
        aggregation = self.context.scenario.aggregation
        if not self.has_teachers and aggregation.prior_strength == "tuned":
            # A classifier from the statistics of all clients has the true prior.
            aggregation = aggregation.model_copy(update={"prior_strength": 0.0})
        views = method_views(
            predictions, all_teachers, methods, aggregation, agreement_scores=agreement
        )
        views = {m.key: with_statistics(views[m.key], m, self.context.folder) for m in methods}
        for notice in check_variation(predictions, predictions.clients):
            folder.warn(notice)
        for view in (predictions, *(v for v in views.values() if v.trust_weights is not None)):
            warn_about_untaught_classes(view, settings.class_names, folder)
        if checkpoint is None or folder.origin.is_file():
            spaces = self.method_spaces
            queries = [
                q for m in methods for q in follow_up_queries(m, views[m.key], spaces[m.key])
            ]
            request_follow_ups(dispatcher, store, queries, predictions.clients, settings.quorum)
            write_checkpoint(folder, replies)
        return replies, views, agreement


def protocol_settings(context: RunContext, methods: Sequence[Method]) -> ProtocolSettings:
    """Determine the data to request from clients so that every distillation method can run."""
    scenario = context.scenario
    biased = needs_bias(methods)
    return ProtocolSettings(
        clients=context.clients,
        quorum=context.quorum,
        class_names=tuple(context.manifest.class_names),
        transfer=context.transfer,
        test=context.test,
        num_bias_inputs=scenario.release.num_bias_inputs if biased else None,
        evaluate=scenario.run.baselines and scenario.data.has_test_set,
        shares_test_set=not (scenario.sampling and context.folder.deployment.is_file()),
    )

"""The server side of a classification run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from fedkd._utils.files import write_array
from fedkd.app.report.results import SeedResult
from fedkd.app.tasks.classification.label_sets import resolve_label_sets
from fedkd.app.tasks.classification.label_spaces import build_label_spaces, declared_positive
from fedkd.app.tasks.classification.transfer import student_samples
from fedkd.data.bins import Bins
from fedkd.data.labels import LabelSpec
from fedkd.data.server_config import GENERATOR_BASELINE
from fedkd.data.types import to_inputs
from fedkd.data.types.spec import InputSpec
from fedkd.errors import Notice
from fedkd.federation.algorithm import Algorithm
from fedkd.federation.privacy.budget_split import BudgetSplit
from fedkd.federation.protocol.sampling import Template, encode_generator, read_pool
from fedkd.federation.public_facts import generator_features
from fedkd.methods import needs_bias
from fedkd.models import parse_model
from fedkd.models.standalone import make_standalone
from fedkd.pipeline.queries import Queries, QuerySource, draw_queries
from fedkd.pipeline.run import run_pipeline
from fedkd.pipeline.settings import needs_independent_teachers, only_student
from fedkd.pipeline.targets import add_server_teacher
from fedkd.transport.ground_cost import LabelSpace

from ..runtime import GridFederation
from ..task import ClientSample, RunContext
from .agreement import evaluate_agreement
from .client_evaluation import evaluate_on_clients
from .collector import RoundCollector
from .consensus import Consensus
from .distill import StudentTrainer
from .protocol import ProtocolSettings
from .result import evaluate_classifiers
from .round import RoundOutcome, method_ensembles
from .server_teacher import ServerTeacher
from .statistics import StatisticStore


class ClassificationServer:
    """Implements :class:`server.task.ServerTask` for classifiers."""

    def __init__(self, context: RunContext) -> None:
        plan = context.plan
        manifest = context.manifest
        self.context = context
        self.queries = draw_queries(query_source(context), StatisticStore(context))
        self.settings = protocol_settings(context, self.queries)

        spaces = build_label_spaces(plan.labels, plan.methods, manifest, context.folder.cache.root)
        self.space = spaces[plan.labels.geometry]
        positive = declared_positive(plan.labels, manifest.class_names)
        self.pipeline = plan.pipeline(spaces, positive)
        has_budget = BudgetSplit.read(context.folder.budget_split).num_rounds > 0
        is_skipped = plan.shares_budget and (not has_budget or context.folder.origin.is_file())
        self.federation = self._open(plan.algorithm) if plan.algorithm and not is_skipped else None
        if not (plan.has_teachers or has_budget):
            self.pipeline = replace(self.pipeline, methods=only_student(plan.methods))
        if context.folder.origin.is_file() and context.folder.soft_labels.is_file():
            # `fedkd redistill` has copied the result of the rounds.
            self.pipeline = replace(self.pipeline, soft_labels=np.load(context.folder.soft_labels))
            if len(self.pipeline.methods) > 1 or not context.folder.kept_student.is_dir():
                text = "The soft labels are shared: they come from the original run's rounds."
                context.folder.warn(Notice(text, code="shared_soft_labels"))
            if not needs_independent_teachers(plan.methods):
                self._skip_teachers()
        self.methods = tuple(self.pipeline.methods)
        own = resolve_label_sets(plan.labels, manifest, context.clients)
        self.label_sets = {client: label_set.groups for client, label_set in own.items()}

        self.trainer = trainer = _student_trainer(context, self.space)
        self.held_out = trainer.samples.held_out  # Indices into the samples of a round.
        self.teacher: ServerTeacher | None = None
        if plan.server is not None:
            # Each round may hold out other samples, so the server's baselines predict them all.
            evaluated = replace(trainer, test=trainer.transfer) if self.held_out else trainer
            with context.folder.stage("server model"):
                self.teacher = ServerTeacher(plan.server, plan.release, evaluated)
            self.trainer = self.teacher.configure_trainer(trainer)
        if context.folder.kept_student.is_dir():
            self.pipeline = replace(self.pipeline, kept_student=context.folder.kept_student)

    def run_round(self, sample: ClientSample, history: Sequence[RoundOutcome]) -> RoundOutcome:
        """Run the pipeline on one round's samples, warm-starting from the previous round."""
        folder = sample.folder
        settings = self._round_settings(sample, history)
        previous = history[-1].folder if history else None
        trainer = replace(self.trainer, folder=folder, previous_round=previous)
        if settings.transfer.query_range is not None:
            rows = slice(*settings.transfer.query_range)
            trainer = replace(trainer, transfer=trainer.transfer[rows], fit_inputs=trainer.transfer)
            if self.held_out:
                trainer = replace(trainer, test=to_inputs(trainer.transfer)[self.held_out])
        queries = replace(self.queries, samples=trainer.transfer)
        collector = RoundCollector(self.context, settings, folder, self.label_sets, self.teacher)
        federated = (self.federation, trainer) if self.federation else None
        outcome = run_pipeline(queries, self.pipeline, collector, trainer, federated)
        if outcome.rounds is not None:
            write_array(folder.soft_labels, outcome.rounds.soft_labels)

        test = collector.received.test
        if test.clients and not self.held_out:
            test = add_server_teacher(collector.as_replies(test, "test"))
        ensembles = method_ensembles(self.methods, test, outcome.views, self.pipeline.spaces)
        agreement = outcome.replies.agreement
        assert agreement is not None, "computed by the collector"
        return RoundOutcome(
            folder,
            self.methods,
            collector.received,
            outcome.views,
            agreement,
            outcome.students,
            ensembles,
            outcome.rounds,
            settings.has_teachers,
        )

    def score(self, outcome: RoundOutcome) -> float:
        """Return the first student's log-likelihood on the server's validation set."""
        assert self.teacher is not None, "ensured by scenario validation"
        return self.teacher.score_student(outcome.folder.student(self.methods[0].key))

    def evaluate(self, history: Sequence[RoundOutcome]) -> SeedResult:
        """Evaluate all models on the test set and, if configured, the main student on clients."""
        context = self.context
        plan = context.plan
        for method in self.methods:
            make_standalone(history[-1].folder.student(method.key), context.folder.cache)
        evaluation = None
        if plan.clients.evaluate_student:
            student = history[-1].folder.student(self.methods[0].key)
            all_were_trained = self.settings.has_teachers and len(history) == 1
            with context.folder.stage("client evaluation"):
                generator = None if all_were_trained else self.settings.generator
                evaluation = evaluate_on_clients(context, student, generator)
        baselines = self.teacher.baselines if self.teacher else {}
        has_test_set = plan.data.has_test_set
        if plan.sampling and self.queries.generator is not None:
            inputs = (context.test if has_test_set else context.transfer).inputs
            baselines |= {GENERATOR_BASELINE: self.queries.classify(inputs)}
        if not has_test_set:
            return evaluate_agreement(context, history, self.space, baselines, evaluation)
        return evaluate_classifiers(context, history, self.space, baselines, evaluation)

    def _open(self, algorithm: Algorithm) -> GridFederation | None:
        """Ask the clients which steps they take, and return None if the algorithm cannot run."""
        federation = GridFederation(self.context, algorithm, self.settings.generator)
        opening = algorithm.opening(
            federation.members,
            self.pipeline.methods,
            self.pipeline.aggregation,
            has_generator=self.queries.generator is not None,
        )
        for notice in opening.notices:
            federation.report(notice)
        if not opening.runs and federation.num_split_samples:
            text = (
                f"Clients held out a tenth of {federation.num_split_samples} samples in vain. "
                "Set `rounds.protocol = 'one-shot'` to train on all."
            )
            federation.report(Notice(text, code="unused_validation_samples"))
        if not opening.asks_teachers:
            self._skip_teachers()
        return federation if opening.runs else None

    def _skip_teachers(self) -> None:
        """Request no predictions from independent teachers."""
        self.pipeline = replace(self.pipeline, has_teachers=False)
        self.settings = replace(self.settings, has_teachers=False, evaluate=False)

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
                last.method_predictions[method.key], self.pipeline.spaces[method.key]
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


def query_source(context: RunContext) -> QuerySource:
    """Return the run's public samples, or how to draw synthetic ones."""
    plan = context.plan
    names = context.manifest.class_names
    public = to_inputs(context.transfer.inputs)
    featurize = partial(generator_features, plan, public, cache_dir=context.folder.cache.root)
    if plan.sampling is None:
        return QuerySource(names, public, plan.generator, featurize=featurize)
    generator = plan.generator or Template.of(public).uniform_generator(len(names))
    size = plan.sampling.num_samples
    pool = read_pool(context.folder.public)
    return QuerySource(names, None, generator, size, context.seed, featurize, pool)


def _student_trainer(context: RunContext, space: LabelSpace) -> StudentTrainer:
    """Describe the students' data, and what is saved with them."""
    plan = context.plan
    data = plan.data
    transfer = to_inputs(context.transfer.inputs)
    num_queries = plan.rounds.num_queries(len(transfer))
    samples = student_samples(data, num_queries, context.manifest.num_augmented)
    test = context.test.inputs
    fit_inputs = None
    if samples.held_out:
        test = transfer[samples.held_out]
        train = transfer[[i for i in range(len(transfer)) if i not in samples.held_out]]
        # Clients rebuild the preprocessing of tables and images from the whole transfer set.
        fit_inputs = transfer if transfer.schema else train
    bins = None
    if plan.labels.bins and space.coordinates is not None:
        bins = Bins(plan.labels.bins, tuple(space.coordinates[:, 0].tolist()))
    has_texts = InputSpec.of(transfer).input_type == "text"
    return StudentTrainer(
        context.folder,
        parse_model(plan.student, "student"),
        tuple(context.manifest.class_names),
        context.seed,
        transfer,
        test,
        fit_inputs=fit_inputs,
        samples=samples,
        code_version=plan.code_version,
        input_columns=data.input_columns or ([data.text_column] if has_texts else ()),
        labels=LabelSpec(data.label_column, original=plan.labels.original),
        bins=bins,
    )


def protocol_settings(context: RunContext, queries: Queries) -> ProtocolSettings:
    """Determine the data to request from clients so that every distillation method can run."""
    plan = context.plan
    generator = queries.generator if plan.sampling else None
    return ProtocolSettings(
        clients=context.clients,
        quorum=context.quorum,
        class_names=tuple(context.manifest.class_names),
        transfer=context.transfer,
        test=context.test,
        num_bias_inputs=plan.release.num_bias_inputs if needs_bias(plan.methods) else None,
        evaluate=plan.requests.baselines and plan.data.has_test_set,
        generator=encode_generator(generator.to_bytes()) if generator else {},
        shares_test_set=not context.is_deployed,
        has_teachers=plan.has_teachers,
    )

"""The server's side of anchored rounds under DP: divide the budget, and collect the replies."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from fedkd._utils.files import read_arrays, read_json, write_arrays, write_json
from fedkd.calibration.noisy_validation import Candidates
from fedkd.callbacks import RoundMetrics
from fedkd.data.types import to_inputs
from fedkd.errors import Notice, PolicyError, QuorumError, ReleaseError
from fedkd.federation.privacy.budget_split import PASS_SHARE, BudgetSplit
from fedkd.federation.privacy.secure_aggregation.fixed_point import fixed_point_scale
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.privacy.secure_aggregation.terms import anchor_digest
from fedkd.federation.protocol.fields import Fields, Scalar
from fedkd.federation.public_facts import choose_split
from fedkd.federation.releases.base import ArrayRelease
from fedkd.federation.releases.predictions import PrivateProbabilities
from fedkd.federation.releases.statistic import Query
from fedkd.federation.releases.validation import NoisyValidation
from fedkd.federation.run_directory import ROUNDS_DIR, RunDirectory
from fedkd.methods.subclass.query import FollowUpQuery, follow_up_response
from fedkd.models.classifier import load_classifier
from fedkd.models.determinism import single_thread
from fedkd.models.safe_load import weights_hash
from fedkd.models.training.embeddings import embed, head_weights
from fedkd.pipeline.private_rounds import NoisySums, PrivateRounds, Reply
from fedkd.pipeline.rounds import RoundStudent

from ..protocol import accept_metrics, collect_chunks
from ..requests import Request, require_quorum
from ..runtime import as_received
from ..secure_aggregation import SecureAggregationServer
from ..statistics import collect, planned_noise
from ..task import RunContext
from .client_evaluation import optional_statistic_context, send_student
from .protocol import ProtocolSettings
from .secure_aggregation import store_aggregate
from .store import FollowUpStore, PredictionStore

_SIZES_FILE = "sizes.json"


def divide_budget(context: RunContext, sizes: Mapping[str, int]) -> BudgetSplit:
    """Choose between statistics only and teachers too, or recall the run's choice.

    Args:
        context: A run whose clients have described themselves, and released nothing yet.
        sizes: The declared size of each client that will send statistics.

    Raises:
        PolicyError: If the scenario asks for teachers, but a client declines.
    """
    folder = context.folder
    if context.plan.private_rounds is None or folder.budget_split.is_file():
        return BudgetSplit.read(folder.budget_split)
    described = context.dispatcher.descriptions
    split = choose_split(
        context.plan,
        to_inputs(context.transfer.inputs),
        len(context.manifest.class_names),
        list(sizes.values()),
        planned_noise(context, sizes),
        declining=[name for name in sizes if "private_rounds" not in described.get(name, ())],
        cache_dir=folder.cache.root,
    )
    for notice in split.warnings():
        folder.warn(notice)
    if split.validates:
        write_json(folder.root / ROUNDS_DIR / _SIZES_FILE, dict(sizes))
    split.write(folder.budget_split)
    return split


def private_rounds(context: RunContext, settings: ProtocolSettings) -> PrivateRounds | None:
    """Return the rounds that the run's budget was divided for, unless it is being redistilled."""
    folder = context.folder
    split = BudgetSplit.read(folder.budget_split)
    config = context.plan.private_rounds
    if config is None or not split.validates or folder.origin.is_file():
        return None
    sizes = read_json(folder.root / ROUNDS_DIR / _SIZES_FILE)
    collector = PrivateRoundsCollector(context, settings, sizes)
    return PrivateRounds(split.num_rounds, sizes, collector, bounded=bool(config.bounded))


@dataclass(frozen=True)
class _PrivateStore(PredictionStore):
    def declaration(self, client: str) -> ArrayRelease:
        return PrivateProbabilities(num_classes=self.num_classes)


@dataclass
class PrivateRoundsCollector:
    """Implements :class:`fedkd.pipeline.private_rounds.PrivateCollector` with the run's clients.

    Every reply has its own noise, so a secure sum may lack clients that an earlier one had.
    """

    context: RunContext
    settings: ProtocolSettings
    sizes: Mapping[str, int]
    _student_hash: str = ""
    _with_generator: frozenset[str] = frozenset()
    _validators: list[str] | None = None

    def teach_from(self, index: int, student: RoundStudent, rows: range) -> Iterator[Reply]:
        """Have the clients train the teachers of a round from a student, and predict queries."""
        context = self.context
        folder = context.folder.at_round(index)
        public = replace(self.settings.transfer, query_range=(rows.start, rows.stop))
        store = _PrivateStore(
            folder.transfer_predictions, public, context.label_id, len(self.settings.class_names)
        )
        if not folder.checkpoint.is_file():
            clients: list[str] = []
            with self._requesting(folder, "anchored teachers", index):
                clients = self._collect_predictions(store, student)
            write_json(folder.checkpoint, {"clients": clients})
        clients = read_json(folder.checkpoint)["clients"]
        groups = {AGGREGATE_NAME: clients} if self._is_secure else {c: [c] for c in clients}
        predictions = store.load_predictions(dict.fromkeys(groups if clients else (), 1))
        for position, name in enumerate(predictions.clients):
            if predictions.mask is None or predictions.mask[position].all():
                probs = predictions.read(position, slice(0, len(rows)))
                yield Reply(groups[name], probs, partial(as_received, context))

    def report(self, metrics: RoundMetrics) -> None:
        """Record and show the outcome of a round."""
        self.context.progress.end_round(metrics)

    def warn(self, notice: Notice) -> None:
        """Record a warning in the run directory."""
        self.context.folder.warn(notice)

    def validate_last(
        self, student: RoundStudent, candidates: Candidates, step: int
    ) -> NoisySums | None:
        """Return the sums of one pass, counted from 0, or None if too few clients reply."""
        rounds = self.context.plan.private_rounds
        assert rounds is not None
        first = self.context.folder.at_round(rounds.count + 1)
        folder = self.context.folder.at_round(rounds.count + 1 + step)
        if not folder.validation.is_file():
            arrays = {}
            if self._validators is None:
                self._validators = []
                with self._requesting(first, "validation", rounds.count):
                    self._validators = self._send(student)
            with self._requesting(folder, "validation", rounds.count):
                total = self._sum_validation(self._validators, candidates)
                arrays = {name: np.array(value) for name, value in total._asdict().items()}
            write_arrays(folder.validation, arrays)
        stored = read_arrays(folder.validation)
        if not stored:
            return None
        sums = np.asarray(stored["sums"], np.float64)
        return NoisySums(sums, int(stored["num_samples"]), float(stored["noise"]))

    @single_thread()
    def store_follow_ups(self, student: RoundStudent, queries: Sequence[FollowUpQuery]) -> None:
        """Store the last student's embeddings or pseudo-subclasses as those of the only teacher."""
        context = self.context
        transfer, _ = self.settings.stores(context.folder)
        public = transfer.public
        for query in queries:
            store = FollowUpStore(
                transfer.folder, public, transfer.label_id, transfer.num_classes, query
            )
            if not store.missing_chunks(AGGREGATE_NAME):
                continue
            model = load_classifier(student.folder, context.folder.cache.root)
            values = follow_up_response(
                query,
                embed(model, public.inputs),
                head_weights(model),
                AGGREGATE_NAME,
                context.seed,
            )
            store.write_whole(AGGREGATE_NAME, values.astype(np.float32))

    @property
    def _is_secure(self) -> bool:
        return self.context.plan.privacy.secure_aggregation

    @contextmanager
    def _requesting(self, folder: RunDirectory, stage: str, index: int) -> Iterator[None]:
        """Tag requests with their round. Too few replies end the rounds, and never the run."""
        try:
            with self.context.in_round(folder.round or 0, stage):
                yield
        except (PolicyError, QuorumError, ReleaseError) as error:
            error.hint = None  # It says to run again, which would not repeat this round.
            text = f"Round {index} has no {stage}. {error}"
            self.warn(Notice(text, code="round_failed", round=index))

    def _delivered(
        self, store: PredictionStore, trained: Iterable[str], asked: Iterable[str]
    ) -> list[str]:
        """Return the clients whose predictions are complete, and warn about the others."""
        delivered = [name for name in trained if not store.missing_chunks(name)]
        if absent := [name for name in asked if name not in delivered]:
            index = self.context.dispatcher.folder.round
            text = f"Round {index} lacks the teachers of {', '.join(absent)}."
            self.warn(Notice(text, code="missing_teachers", clients=absent))
        return delivered

    def _send(self, student: RoundStudent) -> list[str]:
        """Send a student, with the generator of the queries until every client has it."""
        dispatcher = self.context.dispatcher
        clients = list(self.sizes)
        generator = {} if self._with_generator.issuperset(clients) else self.settings.generator
        self._student_hash = weights_hash(student.folder)
        received = send_student(
            dispatcher, student.folder, clients, generator, "train.private_student"
        )
        self._with_generator = self._with_generator.union(received)
        return received

    def _collect_predictions(self, store: PredictionStore, student: RoundStudent) -> list[str]:
        sizes = self.sizes
        context = self.context
        dispatcher = context.dispatcher
        title = f"round {dispatcher.folder.round}"
        received = self._send(student)
        total_samples = sum(sizes.values())  # It is signed, so it must not change after a restart.
        task: dict[str, Scalar] = {"total_samples": total_samples}
        requests = [Request(c, "train.private_teacher", f"anchor/{c}", task) for c in received]
        trained = dispatcher.send(requests, accept_metrics, f"{title}: training teachers")
        if not self._is_secure:
            requests = [
                Request(c, "query.private_teacher", f"predict/transfer/{c}") for c in trained
            ]
            collect_chunks(dispatcher, store, requests, f"{title}: predicting samples")
            return self._delivered(store, trained, sizes)
        server = SecureAggregationServer(
            dispatcher,
            store.public,
            trained,
            self._given(anchor_digest(self._student_hash, total_samples)),
            context.plan.privacy,
            quorum=1,  # Secure aggregation has its own minimum.
            statistic=PrivateProbabilities.kind,
            is_noisy=True,
        )
        total, survivors = server.run(store.label_id, store.num_classes)
        unit = fixed_point_scale(len(server.terms.members), "uniform")
        store_aggregate(store, (total / (unit * len(survivors))).astype(np.float32))
        return survivors

    def _given(self, digest: str) -> Fields:
        """Return the terms by which a secure sum's members agree on their student and queries."""
        return {"consensus": digest, "transfer_id": self.settings.transfer.id}

    def _sum_validation(self, clients: Sequence[str], candidates: Candidates) -> NoisySums:
        require_quorum("validation", len(clients), 1)
        sizes = {name: self.sizes[name] for name in clients}
        context = optional_statistic_context(self.context)
        statistic = NoisyValidation()
        query = Query(len(self.settings.class_names), (), {"candidates": candidates.to_json()})
        total = collect(
            context,
            statistic,
            query,
            sizes,
            secure=self._is_secure,
            budget_share=PASS_SHARE,
            given=self._given(self._student_hash),
        )
        return NoisySums(
            total.arrays["sums"] / statistic.units,
            total.num_samples,
            total.stddev / statistic.units,
        )

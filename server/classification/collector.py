"""The pipeline's collector on the server: request one round's replies, or reload them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_arrays, read_json_or_none
from fedkd.aggregation.priors import mean_predictions
from fedkd.aggregation.robust import check_variation, compute_agreement_scores
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods import needs_bias, parse_methods
from fedkd.methods.subclass.query import FollowUpQuery, follow_up_response
from fedkd.models.classifier import load_classifier
from fedkd.models.determinism import single_thread
from fedkd.models.training.embeddings import embed, head_weights
from fedkd.pipeline.queries import Queries
from fedkd.pipeline.rounds import RoundStudent
from fedkd.pipeline.run import Collector
from fedkd.pipeline.targets import Replies

from ..task import RunContext
from .checkpoint import read_checkpoint, write_checkpoint
from .follow_up import request_follow_ups
from .protocol import ClientReplies, ProtocolSettings, run_protocol
from .secure_aggregation import read_secure_sum, run_secure_protocol, store_aggregate
from .server_teacher import ServerTeacher
from .statistics import StatisticStore
from .store import FollowUpStore


class RoundCollector(StatisticStore, Collector[TeacherPredictions]):
    """Collects the replies of one round, and checkpoints them once they are complete.

    Args:
        context: The run.
        settings: The round's clients and public sets.
        folder: The round's directory.
        label_sets: The ``groups`` of each client that has its own label set.
        server_teacher: The model trained on the server's data, if any.

    Attributes:
        received: After :meth:`predict`, all that the clients sent, including for the test set.
    """

    received: ClientReplies

    def __init__(
        self,
        context: RunContext,
        settings: ProtocolSettings,
        folder: RunDirectory,
        label_sets: dict[str, tuple[int, ...]],
        server_teacher: ServerTeacher | None,
    ) -> None:
        super().__init__(context)
        self.settings = settings
        self.folder = folder
        self.label_sets = label_sets
        self.server_teacher = server_teacher
        self._is_complete = False

    def predict(self, queries: Queries) -> Replies[TeacherPredictions]:
        """Return the transfer set predictions, requesting those that are not stored.

        Raises:
            QuorumError: If too few clients reply.
        """
        folder = self.folder
        with folder.stage("clients", shown=self.settings.has_teachers):
            checkpoint = read_checkpoint(folder, self.settings)
            received = checkpoint or self._request(queries)
        self._is_complete = checkpoint is not None and not folder.origin.is_file()
        transfer = replace(received.transfer, label_sets=self.label_sets)
        test = replace(received.test, label_sets=self.label_sets)
        self.received = replace(received, transfer=transfer, test=test)
        for notice in check_variation(transfer, transfer.clients):
            folder.warn(notice)
        predictions = replace(
            transfer,
            num_augmented=self.context.manifest.num_augmented,
            fine_labels=self._true_subclasses(),
            statistics=self._method_statistics(),
        )
        agreement = compute_agreement_scores(predictions, mean_predictions(predictions))
        return replace(self.as_replies(predictions, "transfer"), agreement=agreement)

    def follow_up(
        self, views: Mapping[str, TeacherPredictions], queries: Sequence[FollowUpQuery]
    ) -> Mapping[str, TeacherPredictions]:
        """Store the responses next to the predictions, where ``views`` read them."""
        if not self._is_complete:
            store, _ = self.settings.stores(self.folder)
            clients = self.received.transfer.clients
            dispatcher = self.context.dispatcher
            request_follow_ups(dispatcher, store, queries, clients, self.settings.quorum)
            write_checkpoint(self.folder, self.received)
        return views

    @single_thread()
    def answer_follow_ups(self, student: RoundStudent, queries: Sequence[FollowUpQuery]) -> None:
        """Store a student's embeddings or pseudo-subclasses as those of the only teacher."""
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

    def as_replies(
        self, predictions: TeacherPredictions, name: Literal["transfer", "test"]
    ) -> Replies[TeacherPredictions]:
        """Add what else the server knows about one set's predictions."""
        plan = self.context.plan
        is_transfer = name == "transfer"
        secure_sum = None
        if plan.secure_sum is not None and self.settings.has_teachers:
            weighting = plan.secure_sum.weighting
            scheme = weighting.weights if is_transfer else "uniform"
            secure_sum = read_secure_sum(predictions, scheme, weighting.prior_strength)
        with_bias = is_transfer and needs_bias(parse_methods(plan.method))
        server = self.server_teacher
        teacher = server.predict(name, with_bias=with_bias) if server else None
        excluded = (read_json_or_none(self.folder.origin) or {}).get("excluded")
        return Replies(predictions, secure_sum, teacher, has_excluded=bool(excluded))

    def _request(self, queries: Queries) -> ClientReplies:
        plan = self.context.plan
        dispatcher = self.context.dispatcher
        self.collect_remaining()
        if not self.settings.has_teachers:
            return self._store_classifier(queries)
        if plan.secure_sum is None:
            return run_protocol(dispatcher, self.settings)
        teacher = self.server_teacher
        is_teacher = teacher is not None and teacher.settings.use_as_teacher
        return run_secure_protocol(
            dispatcher,
            self.settings,
            plan.secure_sum,
            instance_weights=plan.instance_weights,
            server_size=len(teacher.dataset) if teacher and is_teacher else None,
        )

    def _store_classifier(self, queries: Queries) -> ClientReplies:
        """Store the generator's predictions as those of the only teacher."""
        transfer, test = self.settings.stores(self.folder)
        for store in [transfer, test] if self.settings.evaluate else [transfer]:
            store_aggregate(store, queries.classify(store.public.inputs).astype(np.float32))
        sizes = {AGGREGATE_NAME: queries.num_private or 0}
        return ClientReplies.read(transfer, test, sizes=sizes, teacher_metrics={})

    def _true_subclasses(self) -> Int64Array | None:
        """Return the fine-grained labels for oracle baselines. Only simulations have them."""
        file = self.folder.test_labels
        labels = read_arrays(file).get("fine") if file.is_file() else None
        rows = slice(*self.settings.transfer.row_range)
        return None if labels is None else labels[rows].astype(np.int64)

    def _method_statistics(self) -> dict[str, dict[str, Float64Array]]:
        """Return the stored totals of the statistics that any method requires."""
        methods = self.context.plan.methods
        return {
            name: {
                key: np.asarray(array, np.float64)
                for key, array in read_arrays(self.folder.statistic(name)).items()
                if key == "_stddev" or not key.startswith("_")
            }
            for name in {name for method in methods for name in method.requirements.statistics}
        }

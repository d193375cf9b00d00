"""The pipeline's collector on the server: request one round's replies, or reload them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_arrays, read_json_or_none
from fedkd.aggregation.priors import mean_predictions
from fedkd.aggregation.robust import check_variation, compute_agreement_scores
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.teachers import TeacherSource
from fedkd.methods import needs_bias, parse_methods
from fedkd.methods.subclass.query import FollowUpQuery, follow_up_response
from fedkd.models.classifier import load_classifier
from fedkd.models.determinism import single_thread
from fedkd.models.training.embeddings import embed, head_weights
from fedkd.pipeline.queries import Queries
from fedkd.pipeline.rounds import RoundStudent
from fedkd.pipeline.targets import Replies

from ..store import not_stored_error
from ..task import RunContext
from .replies import ClientReplies, ProtocolSettings, read_checkpoint, write_checkpoint
from .secure_aggregation import read_secure_sum, summed_size
from .server_teacher import ServerTeacher
from .statistics import StatisticStore
from .store import OutputStore, store_aggregate


@dataclass
class RoundCollector:
    """Collects the replies of one round, and checkpoints them once they are complete.

    Attributes:
        context: The run.
        folder: The round's directory.
        settings: The round's public sets.
        source: The algorithm's teachers, or None if the generator's classifier stands in.
        server_teacher: The model trained on the server's data, if any.
        received: After :meth:`predict`, all that the clients sent, including for the test set.
    """

    context: RunContext
    folder: RunDirectory
    settings: ProtocolSettings
    source: TeacherSource | None
    server_teacher: ServerTeacher | None
    received: ClientReplies = field(init=False)
    _is_complete: bool = False

    def predict(self, queries: Queries) -> Replies[TeacherPredictions]:
        """Return the transfer set predictions, requesting those that are not stored.

        Raises:
            QuorumError: If too few clients reply.
        """
        folder = self.folder
        with folder.stage("clients", shown=self.source is not None):
            checkpoint = read_checkpoint(folder, self.settings)
            received = checkpoint or self._request(queries)
        self._is_complete = checkpoint is not None and not folder.origin.is_file()
        self.received = received
        transfer = received.transfer
        names = () if self.context.plan.is_custom else transfer.clients  # of teachers
        for notice in check_variation(transfer, names):
            folder.warn(notice)
        predictions = replace(
            transfer,
            num_augmented=self.context.manifest.num_augmented,
            fine_labels=self._true_subclasses(),
            statistics=self._method_statistics(),
        )
        agreement = compute_agreement_scores(predictions, mean_predictions(predictions))
        return replace(self.as_replies(predictions, "transfer"), agreement=agreement)

    def follow_up(self, queries: Sequence[FollowUpQuery]) -> None:
        """Store the responses next to the predictions, where the methods read them."""
        if self._is_complete:
            return
        clients = self.received.transfer.clients
        if self.folder.origin.is_file():  # `fedkd redistill` cannot ask.
            transfer, _ = self.settings.stores(self.folder)
            for query in queries:
                if all(map(OutputStore.for_query(transfer, query).missing_chunks, clients)):
                    raise not_stored_error(f"{query.kind} for this method and set of clients")
        elif self.source is not None:
            self.source.follow_up(queries, clients)
        write_checkpoint(self.folder, self.received)

    @single_thread()
    def answer_follow_ups(self, student: RoundStudent, queries: Sequence[FollowUpQuery]) -> None:
        """Store a student's embeddings or pseudo-subclasses as those of the only teacher."""
        context = self.context
        transfer, _ = self.settings.stores(context.folder)
        public = transfer.public
        for query in queries:
            store = OutputStore.for_query(transfer, query)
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
        if plan.secure_sum is not None and self.source is not None:
            weighting = plan.secure_sum.weighting
            scheme = weighting.weights if is_transfer else "uniform"
            secure_sum = read_secure_sum(predictions, scheme, weighting.prior_strength)
        with_bias = is_transfer and needs_bias(parse_methods(plan.method))
        server = self.server_teacher
        teacher = server.predict(name, with_bias=with_bias) if server else None
        excluded = (read_json_or_none(self.folder.origin) or {}).get("excluded")
        return Replies(predictions, secure_sum, teacher, has_excluded=bool(excluded))

    def _request(self, queries: Queries) -> ClientReplies:
        StatisticStore(self.context).collect_remaining()
        if self.source is None:
            return self._store_classifier(queries)
        replies = self.source.predict()
        if self.context.plan.secure_sum is None:
            sizes = {client: self.context.dispatcher.sizes[client] for client in replies.clients}
        else:
            sizes = {AGGREGATE_NAME: summed_size(self.folder, replies.clients)}
        scores = {
            client: {name: float(value) for name, value in values.items()}
            for client, values in replies.scores.items()
        }
        return self.settings.read(self.folder, sizes, scores)

    def _store_classifier(self, queries: Queries) -> ClientReplies:
        """Store the generator's predictions as those of the only teacher."""
        transfer, test = self.settings.stores(self.folder)
        plan = self.context.plan
        is_baseline = plan.requests.baselines and plan.data.has_test_set and not plan.has_teachers
        for store in [transfer, test] if is_baseline else [transfer]:
            store_aggregate(store, queries.classify(store.public.inputs).astype(np.float32))
        return self.settings.read(self.folder, {AGGREGATE_NAME: queries.num_private or 0}, {})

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

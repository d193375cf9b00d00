"""Take the steps that see only the clients' teachers, and store their releases for the students.

These steps have ``on_teacher`` set: a client trains its teacher, or returns the teacher's
probabilities, bias, embeddings or metrics. :mod:`server.round_collector` decides their order, and
:mod:`clients.teacher_steps` answers them.

Clients replay these releases at no cost, so the journal does not fix who took part. Until the round
has its checkpoint, a resumed run asks whoever is present for the chunks that are still missing.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
from flwr.app import RecordDict

from fedkd._utils.spool import LazySequence
from fedkd.errors import Notice, QuorumError
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import Metrics, parse_metrics
from fedkd.federation.releases.steps import Outputs, Scalars, TeacherProbabilities
from fedkd.federation.requests import STEP
from fedkd.federation.server_view import Part, Total
from fedkd.federation.step import Step
from fedkd.pipeline.lost_classes import find_declared

from ..context import RunContext
from ..lost_classes import awaited_clients, require_classes
from ..protocol import collect_chunks, collect_replies, collect_whole
from ..requests import Request, require_quorum
from .prediction_store import OutputStore, PredictionStore
from .prediction_sums import sum_probabilities


@dataclass(frozen=True)
class TeacherStep:
    """The requests for one step on the clients' teachers, in the dispatcher's current round.

    Attributes:
        context: The run.
        step: The step.
        sizes: The size of each client to ask.
        quorum: The fewest clients that must deliver each chunk, if the step is required.
    """

    context: RunContext
    step: Step
    sizes: Mapping[str, int]
    quorum: int

    def scalars(self, release: Scalars, ready: Sequence[str], fields: Fields) -> dict[str, Metrics]:
        """Collect numbers, such as training metrics, from the ``ready`` clients.

        No quorum applies here. It is checked when the probabilities are collected.
        """
        name = self.step.name
        requests = [r for r in self._requests(name, fields) if r.client in ready]

        def parse(content: RecordDict) -> Metrics:
            metrics = parse_metrics(content)
            if release.check:
                release.check(metrics)
            return metrics

        return collect_replies(self.context.dispatcher, requests, parse, f"teachers: {name}")

    def probabilities(
        self, release: TeacherProbabilities, history: str, *, is_everyone_asked: bool
    ) -> Total:
        """Store each teacher's probabilities or, under secure aggregation, their weighted mean.

        Args:
            release: The step's release.
            history: The chained hash of the co-distillation steps that the teachers have taken.
            is_everyone_asked: Whether the round is for all clients, and not for a sample of them.

        Raises:
            QuorumError: If the step is required, and too few clients deliver a chunk, or a deployed
                job waits for the only teacher of a class.
        """
        context = self.context
        name = release.public_set
        store = prediction_store(context, name, release.rows)
        if self.step.required:
            self._require_teachers()
        if context.plan.privacy.secure_aggregation:
            try:
                clients = sum_probabilities(
                    context, store, self.sizes, self.quorum, step=self.step.name, history=history
                )
            except QuorumError:
                if self.step.required:
                    raise
                return Total()
            return Total(tuple(clients))
        requests = self._requests(f"predict/{name}", {})
        title = f"predicting {name} samples"
        collect_chunks(context.dispatcher, store, requests, title, quorum=self._num_required)
        if self.step.required:
            if is_everyone_asked:
                self._require_classes(store)
            self._warn_of_missing(store)
        return Total(tuple(self.sizes))

    def outputs(self, release: Outputs, ready: Sequence[str], save_as: str) -> Total:
        """Store other outputs beside the probabilities. Missing rows are NaN.

        Args:
            release: The step's release.
            ready: The clients that have the step's inputs.
            save_as: The name of each client's file.

        Raises:
            QuorumError: If the step is required, and too few clients deliver a chunk.
        """
        dispatcher = self.context.dispatcher
        name = self.step.name
        store = OutputStore.beside(
            prediction_store(self.context, "transfer", release.rows), release, save_as
        )
        requests = self._requests(name, {"transfer_id": store.public.id})
        clients = list(self.sizes)
        if release.is_chunked:
            skip = set(clients) - set(ready)
            title = f"{release.declared.kind} for transfer samples"
            collect_chunks(dispatcher, store, requests, title, quorum=self._num_required, skip=skip)
            for client in clients:
                store.fill_missing(client)
        else:
            clients = collect_whole(dispatcher, store, requests, f"teachers: {name}")
            require_quorum(name, len(clients), self._num_required)
        return Total(tuple(clients), LazySequence(lambda c: Part((c,), store.read(c)), clients))

    @property
    def _num_required(self) -> int:
        return self.quorum if self.step.required else 0

    def _requests(self, prefix: str, fields: Fields) -> list[Request]:
        named = {**fields, "step": self.step.name}
        return [Request(c, STEP, f"{prefix}/{c}", named, step=self.step) for c in self.sizes]

    def _require_teachers(self) -> None:
        if not self.sizes:
            hint = "See events.jsonl for the failures."
            if self.context.dispatcher.declined_by_policy():
                hint += " Policies must allow teachers, unless `privacy.statistics_only` is set."
            raise QuorumError("No teacher trained.", key="clients.quorum", value=0, hint=hint)
        require_quorum("train", len(self.sizes), self.quorum)

    def _require_classes(self, store: PredictionStore) -> None:
        complete = {c: size for c, size in self.sizes.items() if not store.missing_chunks(c)}
        if awaited := awaited_clients(self.context, complete):
            declared = find_declared(store.load_predictions(complete))
            if declared is not None:
                require_classes(self.context, declared, awaited)

    def _warn_of_missing(self, store: PredictionStore) -> None:
        for client in self.sizes:
            missing = sum(stop - start for start, stop in store.missing_chunks(client))
            if count := store.count_abstentions(client) + missing:
                total = len(store.public)
                text = f"{client} has no prediction for {count} of {total} transfer samples."
                notice = Notice(text, code="missing_predictions", client=client, count=count)
                self.context.dispatcher.folder.warn(notice)


def scalars_total(replies: Mapping[str, Metrics]) -> Total:
    """Return the total of a step with ``Scalars``, given each client's numbers."""
    parts = [
        Part((client,), {key: np.array(value) for key, value in metrics.items()})
        for client, metrics in replies.items()
    ]
    return Total(tuple(replies), parts)


def prediction_store(context: RunContext, name: str, rows: range) -> PredictionStore:
    """Open the current round's store for some or all rows of the "transfer" or the "test" set."""
    folder = context.dispatcher.folder
    public = context.test if name == "test" else context.transfer
    if rows != range(len(public.inputs)):
        public = replace(public, query_range=(rows.start, rows.stop))
    path = folder.test_predictions if name == "test" else folder.transfer_predictions
    return PredictionStore(path, public, context.label_id, len(context.manifest.class_names))

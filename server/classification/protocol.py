"""The classification protocol: train teachers, then collect their predictions and metrics."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Self

from flwr.app import RecordDict

from fedkd.data.types.storage import fingerprint
from fedkd.errors import Notice, QuorumError, ReleaseError
from fedkd.federation.protocol.fields import Scalar
from fedkd.federation.protocol.messages import Metrics, parse_metrics
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.additive import MAX_NLL

from ..protocol import (
    MAX_SAMPLES,
    accept_metrics,
    collect_chunks,
    collect_replies,
    collect_whole,
    discover_clients,
)
from ..requests import Request, RequestDispatcher, require_quorum
from ..store import PublicSet
from .consensus import Consensus, send_consensus
from .store import PredictionStore

_METRIC_LIMITS = {"num_samples": MAX_SAMPLES, "accuracy": 1, "nll": MAX_NLL}
_TOLERANCE = 1e-9


@dataclass(frozen=True)
class ProtocolSettings:
    """Settings for one round of the classification protocol.

    Attributes:
        clients: Names of all clients.
        quorum: Minimum number of clients that must complete each step.
        class_names: Class names, in index order.
        transfer: The transfer set, restricted to the slice of this round.
        test: The public test set.
        num_bias_inputs: Number of random inputs per bias vector, or None to request no vectors.
        evaluate: Whether to request predictions on the test set and local test metrics.
        absent: Clients that were not sampled for this round.
        trained: Clients whose teachers were trained in an earlier round.
        consensus: The previous round's consensus, which teachers train on before they predict.
        generator: Request fields with the generator of a synthetic transfer set.
        shares_test_set: Whether the clients have the test set.
        has_teachers: Whether to ask independent teachers. If not, the generator's classifier
            stands in for them.
    """

    clients: tuple[str, ...]
    quorum: int
    class_names: tuple[str, ...]
    transfer: PublicSet
    test: PublicSet
    num_bias_inputs: int | None
    evaluate: bool = True
    absent: frozenset[str] = frozenset()
    trained: frozenset[str] = frozenset()
    consensus: Consensus | None = None
    generator: dict[str, Scalar] = field(default_factory=dict)
    shares_test_set: bool = True
    has_teachers: bool = True

    def stores(self, folder: RunDirectory) -> tuple[PredictionStore, PredictionStore]:
        """Open a round's prediction stores for the transfer set and the test set."""
        label_id = fingerprint(self.class_names)
        num_classes = len(self.class_names)
        return (
            PredictionStore(folder.transfer_predictions, self.transfer, label_id, num_classes),
            PredictionStore(folder.test_predictions, self.test, label_id, num_classes),
        )


@dataclass(frozen=True)
class ClientReplies:
    """Predictions, local metrics and training set sizes of the clients that completed a round."""

    transfer: TeacherPredictions
    test: TeacherPredictions
    teacher_metrics: dict[str, Metrics]
    client_sizes: dict[str, int]

    @classmethod
    def read(
        cls,
        transfer: PredictionStore,
        test: PredictionStore,
        *,
        sizes: dict[str, int],
        teacher_metrics: dict[str, Metrics],
    ) -> Self:
        """Load the stored predictions of the clients in ``sizes``.

        Args:
            transfer: Store of the transfer set predictions.
            test: Store of the test set predictions.
            sizes: Training set sizes by client.
            teacher_metrics: Local test metrics by client.
        """
        return cls(
            transfer.load_predictions(sizes), test.load_predictions(sizes), teacher_metrics, sizes
        )


def run_protocol(dispatcher: RequestDispatcher, settings: ProtocolSettings) -> ClientReplies:
    """Train the teachers and collect their predictions, statistics and local metrics.

    A client that fails on one chunk is still asked for the next. Test predictions are only used
    for baselines and need no quorum.

    Raises:
        QuorumError: If too few clients finish training or deliver a transfer chunk or a statistic.
            Accepted replies are kept, so a resumed run only requests the missing ones.
    """
    sizes = train_clients(dispatcher, settings)
    transfer, test = settings.stores(dispatcher.folder)
    clients = list(sizes)
    _collect(dispatcher, transfer, clients, settings.quorum)
    if settings.num_bias_inputs is not None:
        clients = _collect_bias(dispatcher, transfer, clients, settings.num_bias_inputs)
        require_quorum("bias", len(clients), settings.quorum)
    if settings.evaluate and settings.shares_test_set:
        _collect(dispatcher, test, clients, 0)  # last, as it may exhaust a query limit
    sizes = {client: sizes[client] for client in clients}
    for client in sizes:
        missing = sum(stop - start for start, stop in transfer.missing_chunks(client))
        count = transfer.count_abstentions(client) + missing
        if count:
            total = len(transfer.public)
            text = f"{client} has no prediction for {count} of {total} transfer samples."
            notice = Notice(text, code="missing_predictions", client=client, count=count)
            dispatcher.folder.warn(notice)
    teachers = {}
    if settings.evaluate:
        requests = [Request(client, "evaluate.teacher", f"evaluate/{client}") for client in clients]
        teachers = collect_replies(dispatcher, requests, parse_local_metrics, "evaluating teachers")
    return ClientReplies.read(transfer, test, sizes=sizes, teacher_metrics=teachers)


def train_clients(
    dispatcher: RequestDispatcher,
    settings: ProtocolSettings,
    select: Callable[[dict[str, int]], dict[str, int]] = dict,
) -> dict[str, int]:
    """Discover the clients, train a quorum and return its dataset sizes.

    ``select`` may leave clients out or stop the run, before any training spends a privacy budget.
    """
    label_id = fingerprint(settings.class_names)
    sizes = select(discover_clients(dispatcher, settings.clients, settings.quorum, label_id))
    present = [client for client in sizes if client not in settings.absent]
    clients = [client for client in present if client not in settings.trained]
    requests = [Request(c, "train.teacher", f"train/{c}", settings.generator) for c in clients]
    clients = dispatcher.send(requests, accept_metrics, "training teachers")
    if settings.consensus is not None:
        clients = sorted([*clients, *(client for client in present if client in settings.trained)])
        clients = send_consensus(dispatcher, settings.consensus, settings.transfer, clients)
    if not clients:
        raise QuorumError(
            "No teacher trained: every client refused or failed.",
            key="clients.quorum",
            value=0,
            hint="See events.jsonl for the reasons. Policies must allow 'train' requests, unless "
            "`privacy.statistics_only` is set.",
        )
    require_quorum("train", len(clients), settings.quorum)
    return {client: sizes[client] for client in clients}


def _collect(
    dispatcher: RequestDispatcher, store: PredictionStore, clients: Sequence[str], quorum: int
) -> None:
    """Request the missing class probabilities, requiring ``quorum`` clients for each chunk."""
    name = store.public.name
    queries = [Request(c, "query.predict", f"predict/{name}/{c}", {"set": name}) for c in clients]
    collect_chunks(dispatcher, store, queries, f"predicting {name} samples", quorum=quorum)


def _collect_bias(
    dispatcher: RequestDispatcher, store: PredictionStore, clients: Sequence[str], count: int
) -> list[str]:
    """Request class-bias estimates from ``count`` random inputs; return who sent them."""
    fields: dict[str, Scalar] = {"transfer_id": store.public.id}
    requests = [Request(client, "query.bias", f"bias/{client}", fields) for client in clients]
    return collect_whole(dispatcher, store.bias_store(count), requests, "bias vectors")


def parse_local_metrics(content: RecordDict) -> Metrics:
    """Parse a client's test metrics; raise ``ReleaseError`` for invalid names or values."""
    metrics = parse_metrics(content)
    if metrics == {"num_samples": 0}:
        return metrics
    personal = {
        f"personal_{name}": limit for name, limit in _METRIC_LIMITS.items() if name != "num_samples"
    }
    limits = _METRIC_LIMITS | personal if metrics.keys() & personal.keys() else _METRIC_LIMITS
    if metrics.keys() != limits.keys():
        message = f"$key must contain exactly {', '.join(limits)}, got $value."
        raise ReleaseError(message, key="metrics", value=sorted(metrics)[:20])
    for name, value in metrics.items():
        if not 0 <= value <= limits[name] + _TOLERANCE:
            message = f"$key must be between 0 and {limits[name]:g}, got $value."
            raise ReleaseError(message, key=name, value=value)
    return metrics

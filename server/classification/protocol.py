"""What clients with classifiers are asked: train, answer, tell the bias, measure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from math import log
from typing import Self

from flwr.app import RecordDict

from fedkd.data.samples import TextDataset
from fedkd.errors import rejected
from fedkd.metrics.calibration import PROB_FLOOR
from fedkd.protocol.messages import Metrics, Scalar, parse_metrics, parse_release
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.protocol.release import fingerprint
from fedkd.run_directory import RunDirectory

from ..protocol import (
    MAX_SAMPLES,
    accept_metrics,
    collect_blocks,
    collect_replies,
    discover_clients,
    send_public_texts,
)
from ..requests import Request, RequestDispatcher, require_quorum
from ..store import FRAMING_BYTES, PublicSet
from .consensus import Consensus, send_consensus
from .pretraining import send_labeled_data
from .store import MAX_ITEM_BYTES, PredictionStore, VectorName

_MOST = {
    "num_samples": MAX_SAMPLES,
    "accuracy": 1,
    "macro_f1": 1,
    "nll": -log(PROB_FLOOR),
    "ece": 1,
}
_ROUNDING = 1e-9


@dataclass(frozen=True)
class ProtocolSettings:
    """What the clients are asked for, from the scenario.

    Attributes:
        clients: names of those that take part.
        quorum: how many must answer each question.
        class_names: names of the labels, in order.
        transfer: The transfer set, restricted to the slice of this round.
        test: The public test set.
        num_bias_inputs: random inputs behind a bias vector. None where nobody is asked for one.
        density_ratios: whether to request density ratios.
        send_texts: whether the server sends the public texts.
        evaluate: whether teachers answer for the test set and measure themselves on their own.
        absent: Clients that were not sampled for this round.
        known: Clients whose teachers were trained in an earlier round.
        consensus: The previous round's consensus, which teachers train on before they predict.
        labeled: rows that teachers learn before their private ones. None: there are none.
    """

    clients: tuple[str, ...]
    quorum: int
    class_names: tuple[str, ...]
    transfer: PublicSet
    test: PublicSet
    num_bias_inputs: int | None
    send_texts: bool = False
    density_ratios: bool = False
    evaluate: bool = True
    absent: frozenset[str] = frozenset()
    known: frozenset[str] = frozenset()
    consensus: Consensus | None = None
    labeled: TextDataset | None = None

    @property
    def vectors(self) -> tuple[VectorName, ...]:
        """What each client is asked for once."""
        bias: tuple[VectorName, ...] = () if self.num_bias_inputs is None else ("bias",)
        return (*bias, "domain") if self.density_ratios else bias

    def stores(self, folder: RunDirectory) -> tuple[PredictionStore, PredictionStore]:
        """Open a round's prediction stores for the transfer set and the test set."""
        label_id, num_classes = fingerprint(self.class_names), len(self.class_names)
        return (
            PredictionStore(folder.transfer_predictions, self.transfer, label_id, num_classes),
            PredictionStore(folder.test_predictions, self.test, label_id, num_classes),
        )


@dataclass(frozen=True)
class ClientReplies:
    """What the clients answered on both public sets, and each teacher's own figures.

    ``client_sizes`` holds the private rows of every client that stayed to the end.
    """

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
        vectors: Collection[VectorName],
        teacher_metrics: dict[str, Metrics],
    ) -> Self:
        """Return what these clients delivered; ``vectors`` are those that they were asked for."""
        of_rows = [name for name in vectors if name == "domain"]
        return cls(
            transfer.load_predictions(sizes, vectors),
            test.load_predictions(sizes, of_rows),
            teacher_metrics,
            sizes,
        )


@dataclass(frozen=True)
class TrainedClients:
    """The private rows of clients whose teachers are trained, and what will keep their answers."""

    sizes: dict[str, int]
    transfer: PredictionStore
    test: PredictionStore


def run_protocol(dispatcher: RequestDispatcher, settings: ProtocolSettings) -> ClientReplies:
    """Ask all clients everything that needs no other client's answer.

    A client that fails on a block is missing on its rows alone and is asked again for the next.
    Answers on the test set serve the references and need no quorum.

    Raises:
        QuorumError: too few clients train, answer for a block of the transfer set, or tell their
            bias. What was accepted stays, and the same run asks only for what is missing.
    """
    trained = train_clients(dispatcher, settings)
    clients = list(trained.sizes)
    _collect(dispatcher, trained.transfer, clients, settings.quorum)
    for name in settings.vectors:
        clients = _collect_vector(dispatcher, trained, clients, name, settings.num_bias_inputs or 0)
        require_quorum(name, len(clients), settings.quorum)
    if settings.evaluate:
        _collect(dispatcher, trained.test, clients, 0)  # last: a policy may allow no further rows
    sizes = {client: trained.sizes[client] for client in clients}
    for client in sizes:
        missing = sum(stop - start for start, stop in trained.transfer.missing_chunks(client))
        if unanswered := trained.transfer.count_abstentions(client) + missing:
            total = len(trained.transfer.public)
            dispatcher.folder.warn(
                f"{client} has no answer for {unanswered} of {total} public rows"
            )
    teachers = _evaluate(dispatcher, clients) if settings.evaluate else {}
    return ClientReplies.read(
        *(trained.transfer, trained.test),
        sizes=sizes,
        vectors=settings.vectors,
        teacher_metrics=teachers,
    )


def train_clients(dispatcher: RequestDispatcher, settings: ProtocolSettings) -> TrainedClients:
    """Learn who is there, send the public texts where that is agreed, and have teachers trained.

    Arguments and errors are those of :func:`run_protocol`.
    """
    sizes = discover_clients(
        dispatcher, settings.clients, settings.quorum, fingerprint(settings.class_names)
    )
    present = [client for client in sizes if client not in settings.absent]
    clients = [client for client in present if client not in settings.known]
    stores = settings.stores(dispatcher.folder)
    if settings.send_texts:
        for store in stores:
            clients = send_public_texts(
                dispatcher, replace(store.public, query_range=None), clients
            )
    if settings.labeled is not None:
        send_labeled_data(dispatcher, settings.labeled, clients, settings.transfer.chunk_size)
    requests = [Request(client, "train.teacher", f"train/{client}") for client in clients]
    clients = dispatcher.send(requests, accept_metrics, "training teachers")
    if settings.consensus is not None:
        clients = sorted([*clients, *(client for client in present if client in settings.known)])
        clients = send_consensus(dispatcher, settings.consensus, settings.transfer, clients)
    require_quorum("train", len(clients), settings.quorum)
    return TrainedClients({client: sizes[client] for client in clients}, *stores)


def _collect(
    dispatcher: RequestDispatcher, store: PredictionStore, clients: Sequence[str], quorum: int
) -> None:
    """Ask for the label probabilities that are missing; ``quorum`` clients must have each block."""
    name = store.public.name
    queries = [Request(p, "query.predict", f"predict/{name}/{p}", {"set": name}) for p in clients]
    collect_blocks(dispatcher, store, queries, f"answers for {name} rows", quorum=quorum)


def _collect_vector(
    dispatcher: RequestDispatcher,
    trained: TrainedClients,
    clients: Sequence[str],
    name: VectorName,
    inputs: int,
) -> list[str]:
    """Ask for the vectors that are missing; return the clients whose vector is there.

    Args:
        dispatcher: sends the requests.
        trained: keeps the vectors.
        clients: who is asked.
        name: what for.
        inputs: random inputs behind a bias vector.
    """
    store, test = trained.transfer, trained.test
    rows = len(store.public.texts)
    count = {"bias": inputs, "domain": rows + len(test.public)}[name]

    def accept(request: Request, content: RecordDict) -> Callable[[], None]:
        release = parse_release(content, request.request_id)
        store.check_vector(name, release, count)
        (values,) = release.arrays.values()

        def write() -> None:
            if name == "domain":
                test.write_vector(request.client, name, values[rows:])
            own = values[slice(*store.public.row_range)] if name == "domain" else values
            store.write_vector(request.client, name, own)

        return write

    fields: dict[str, Scalar] = {"transfer_id": store.public.id}
    if name == "domain":
        fields["test_id"] = test.public.id
    message_type = {"bias": "query.bias", "domain": "query.density_ratio"}[name]
    limit = FRAMING_BYTES + MAX_ITEM_BYTES * max(store.num_classes, count)
    requests = [
        Request(client, message_type, f"{name}/{client}", fields, limit)
        for client in clients
        if not store.has_vector(client, name)
    ]
    titles = {"bias": "bias vectors", "domain": "density ratios"}
    dispatcher.send(requests, accept, titles[name])
    return [client for client in clients if store.has_vector(client, name)]


def _evaluate(dispatcher: RequestDispatcher, clients: Sequence[str]) -> dict[str, Metrics]:
    """Return the measures of each teacher on its client's own test rows."""
    requests = [Request(client, "evaluate.teacher", f"evaluate/{client}") for client in clients]
    return collect_replies(dispatcher, requests, parse_local_metrics, "measuring teachers")


def parse_local_metrics(content: RecordDict) -> Metrics:
    """Return what a client tells of a classifier on its own test rows, which the report relies on.

    Raises :class:`~fedkd.errors.ReleaseError` for other names, and for values that no measure has.
    """
    figures = parse_metrics(content)
    if figures == {"num_samples": 0}:
        return figures
    personal = {f"personal_{name}": most for name, most in _MOST.items() if name != "num_samples"}
    due = _MOST | personal if figures.keys() & personal.keys() else _MOST
    if figures.keys() != due.keys():
        raise rejected("metrics", sorted(figures)[:20], f"be {', '.join(due)}")
    for name, value in figures.items():
        if not 0 <= value <= due[name] + _ROUNDING:
            raise rejected(name, value, f"lie in 0..{due[name]:g}")
    return figures

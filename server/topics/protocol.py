"""Request word counts, training, predictions and evaluation from topic modeling clients."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flwr.app import RecordDict

from fedkd._utils.files import read_arrays
from fedkd.errors import Notice
from fedkd.federation.protocol.fields import Scalar
from fedkd.federation.protocol.messages import Metrics, parse_metrics
from fedkd.federation.releases.topics import TopicOutputs, TopicSummary, WordCounts
from fedkd.federation.topics.encoding import unpack_words
from fedkd.federation.topics.metrics import check_evaluation_metrics, check_training_metrics
from fedkd.topics.config import TopicUploadConfig
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicQuery

from ..protocol import collect_chunks, collect_replies, collect_whole, offer_consensus
from ..requests import Request, RequestDispatcher, require_quorum
from ..store import FileStore, PublicSet
from ..task import TopicContext
from .store import predictions_name


@dataclass(frozen=True)
class TopicProtocol:
    """Send the requests of a topic modeling round and collect the valid replies.

    Training metrics include the ``round`` in which the teacher was trained. It is 0 for a teacher
    that was not initialized from the student's topics.

    Attributes:
        dispatcher: Sends requests to clients.
        predictions_dir: Directory that stores the predictions of all rounds.
        public: Public documents.
        label_id: Hash of the class names.
        quorum: Minimum number of clients that must complete each step.
    """

    dispatcher: RequestDispatcher
    predictions_dir: Path
    public: PublicSet
    label_id: str
    quorum: int

    @classmethod
    def for_run(cls, context: TopicContext) -> TopicProtocol:
        """Return the protocol on a run's transfer set, with its overall quorum."""
        folder = context.folder.transfer_predictions
        return cls(context.dispatcher, folder, context.transfer, context.label_id, context.quorum)

    def collect_word_counts(self, sizes: Mapping[str, int]) -> dict[str, dict[str, int]]:
        """Collect each client's words and their document frequencies, scaled to its capped size."""
        no_rows = (0, 0)  # Word counts do not refer to any public documents.
        store = FileStore(
            self.predictions_dir,
            self.public,
            self.label_id,
            files={no_rows: "words"},
            declarations=dict.fromkeys(sizes, WordCounts()),
        )
        fields: dict[str, Scalar] = {"transfer_id": self.public.id}
        requests = [Request(c, "query.vocabulary", f"vocabulary/{c}", fields) for c in sizes]
        counts = {}
        for client in collect_whole(self.dispatcher, store, requests, "collecting word counts"):
            arrays = read_arrays(store.path(client, no_rows))
            factor = sizes[client] / self.dispatcher.outgrown.get(client, sizes[client])
            frequencies = [math.ceil(factor * int(count)) for count in arrays["frequencies"]]
            counts[client] = dict(zip(unpack_words(arrays["words"]), frequencies, strict=True))
        require_quorum("vocabulary", len(counts), self.quorum)
        return counts

    def train_teachers(
        self, clients: Sequence[str], vocabulary: Vocabulary
    ) -> dict[str, dict[str, float]]:
        """Ask clients to train teachers, unless they already have, and return their metrics."""
        fields = _training_fields(vocabulary, 0)
        name = f"{vocabulary.id[:12]}/0"
        requests = [Request(c, "train.topics", f"train/{c}/{name}", fields) for c in clients]
        parse = partial(_training_metrics, vocabulary, 0)
        return collect_replies(self.dispatcher, requests, parse, "training topic models")

    def train_for_word_queries(self, clients: Sequence[str], vocabulary: Vocabulary) -> list[str]:
        """Ask clients to train teachers, which report no metrics; return those that did."""
        fields = _training_fields(vocabulary, 0)
        name = f"{vocabulary.id[:12]}/0"
        requests = [Request(c, "train.topics", f"train/{c}/{name}", fields) for c in clients]
        trained = collect_replies(self.dispatcher, requests, parse_metrics, "training topic models")
        require_quorum("train", len(trained), self.quorum)
        return sorted(trained)

    def send_consensus(
        self, clients: Sequence[str], vocabulary: Vocabulary, round_index: int, beta: str
    ) -> tuple[dict[str, dict[str, float]], list[str]]:
        """Ask clients to train teachers initialized from the encoded student topics ``beta``.

        Args:
            clients: Names of the clients to ask.
            vocabulary: The shared vocabulary.
            round_index: Zero-based index of the round.
            beta: Encoded topic-word weights of shape (num_topics, vocab_size).

        Returns:
            Training metrics by client, and the clients that refused (recorded in the ledger).
        """
        fields = _training_fields(vocabulary, round_index) | {"beta": beta}
        requests = [Request(c, "train.codistill", f"digest/{c}", fields) for c in clients]
        parse = partial(_training_metrics, vocabulary, round_index)
        return offer_consensus(self.dispatcher, requests, parse, "training topic models")

    def collect_predictions(
        self,
        trained: Mapping[str, Mapping[str, float]],
        vocabulary: Vocabulary,
        query: TopicQuery,
        upload: TopicUploadConfig,
    ) -> set[str]:
        """Collect predictions on the public documents and return the clients that sent them all.

        ``trained`` maps clients to their training metrics. Stored predictions of a teacher from an
        earlier round are reused.

        Args:
            trained: Training metrics by client.
            vocabulary: The shared vocabulary.
            query: Type and temperature of the word distributions.
            upload: Their encoding.
        """
        complete = set[str]()
        for round_index in sorted({int(metrics["round"]) for metrics in trained.values()}):
            specs = {
                client: TopicOutputs.of(
                    len(vocabulary.words), int(metrics["num_topics"]), upload.effective_top_k
                )
                for client, metrics in trained.items()
                if metrics["round"] == round_index
            }
            complete |= self._collect_from(specs, vocabulary, round_index, query)
        require_quorum(f"predictions {query.name}", len(complete), self.quorum)
        return complete

    def _collect_from(
        self,
        specs: Mapping[str, TopicOutputs],
        vocabulary: Vocabulary,
        round_index: int,
        query: TopicQuery,
    ) -> set[str]:
        """Collect predictions from the teachers that were trained in the given round."""
        name = predictions_name(round_index, query)
        fields: dict[str, Scalar] = {
            "transfer_id": self.public.id,
            "vocabulary_id": vocabulary.id,
            "round": round_index,
            "temperature": query.temperature,
            "soft_label": query.soft_label,
        }
        full_range = self.public.row_range
        open_store = partial(FileStore, self.predictions_dir, self.public, vocabulary.id)
        summaries = open_store(
            files={full_range: f"{name}-summary"},
            declarations={client: TopicSummary(**spec.sizes) for client, spec in specs.items()},
        )
        summary = fields | {"part": "summary"}
        requests = [
            Request(c, "query.topics", f"topics/{name}/{c}/summary", summary) for c in specs
        ]
        collect_whole(self.dispatcher, summaries, requests, "collecting topics")
        clients = self._clients_with_summary(summaries, specs)
        store = open_store(
            files={chunk: f"{name}-{chunk[0]:09d}" for chunk in self.public.chunks},
            declarations=specs,
        )
        fields["part"] = "rows"
        queries = [Request(c, "query.topics", f"topics/{name}/{c}", fields) for c in clients]
        collect_chunks(self.dispatcher, store, queries, "collecting predictions")
        return {client for client in clients if not store.missing_chunks(client)}

    def _clients_with_summary(
        self, summaries: FileStore, specs: Mapping[str, TopicOutputs]
    ) -> list[str]:
        """Return the clients whose stored topic model summary has the topic count they report.

        A summary may predate this round or a resume, and would not fit a changed teacher's chunks.
        """
        clients = []
        for client, spec in specs.items():
            if summaries.missing_chunks(client):
                continue
            topics = len(read_arrays(summaries.path(client, self.public.row_range))["mass"])
            reported = spec.sizes["num_topics"]
            if topics == reported:
                clients.append(client)
            else:
                message = f"Excluded {client}: it went from {topics} to {reported} topics."
                self.dispatcher.folder.warn(Notice(message, code="num_topics_changed"))
        return clients

    def evaluate_teachers(
        self, trained: Mapping[str, Mapping[str, float]], vocabulary: Vocabulary
    ) -> dict[str, dict[str, float]]:
        """Collect each teacher's self-reported test metrics."""
        requests = []
        for client, metrics in trained.items():
            round_index = int(metrics["round"])
            fields: dict[str, Scalar] = {"vocabulary_id": vocabulary.id, "round": round_index}
            requests.append(
                Request(client, "evaluate.topics", f"evaluate/{client}/{round_index}", fields)
            )
        return collect_replies(self.dispatcher, requests, _test_metrics, "evaluating topic models")


def _training_metrics(vocabulary: Vocabulary, round_index: int, content: RecordDict) -> Metrics:
    metrics = parse_metrics(content)
    check_training_metrics(metrics, len(vocabulary.words))
    return metrics | {"round": round_index}


def _test_metrics(content: RecordDict) -> Metrics:
    metrics = parse_metrics(content)
    check_evaluation_metrics(metrics)
    return metrics


def _training_fields(vocabulary: Vocabulary, round_index: int) -> dict[str, Scalar]:
    words = "\n".join(vocabulary.words)
    return {"vocabulary": words, "vocabulary_id": vocabulary.id, "round": round_index}

"""What clients with topic models are asked: their words, training, answers, and evaluation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flwr.app import RecordDict

from fedkd._utils.files import read_arrays
from fedkd.protocol.messages import Metrics, Scalar, parse_metrics
from fedkd.scenario.topics import TopicUploadConfig
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicQuery
from fedkd.topics.protocol.release import (
    ExpectedRelease,
    check_evaluation_metrics,
    check_predictions,
    check_summary,
    check_training_metrics,
    check_word_counts,
)
from fedkd.topics.protocol.vocabulary import unpack_words

from ..protocol import collect_blocks, collect_replies, offer_digest
from ..requests import Request, RequestDispatcher, require_quorum
from ..store import FRAMING_BYTES, PublicSet
from .store import TopicReleaseStore, predictions_name

MAX_WORD_COUNT_BYTES = 64_000_000  # a million words


@dataclass(frozen=True)
class TopicProtocol:
    """The requests of one round; each returns what the clients answered that did so well.

    The figures of a client's model tell the ``round`` in which that was trained: 0 for one that
    knows no digest.

    Attributes:
        dispatcher: sends them.
        predictions_dir: folder of the answers of all rounds.
        public: the public documents.
        label_id: fingerprint of the label list.
        quorum: how many clients must complete each step.
    """

    dispatcher: RequestDispatcher
    predictions_dir: Path
    public: PublicSet
    label_id: str
    quorum: int

    def collect_word_counts(self, clients: Sequence[str]) -> dict[str, dict[str, int]]:
        """Return the words of each client with their document counts."""
        store = self._word_store()
        fields: dict[str, Scalar] = {"transfer_id": self.public.id}
        (rows,) = store.chunks
        requests = [
            Request(
                p, "query.vocabulary", f"vocabulary/{p}", fields, store.max_reply_bytes(p, rows)
            )
            for p in clients
            if store.missing_chunks(p)
        ]
        self.dispatcher.request_chunk(store, rows, requests, "words of the clients")
        counts = {}
        for client in self.clients_with_word_counts(clients):
            arrays = read_arrays(store.path(client, rows))
            frequencies = map(int, arrays["frequencies"].tolist())
            counts[client] = dict(zip(unpack_words(arrays["words"]), frequencies, strict=True))
        require_quorum("vocabulary", len(counts), self.quorum)
        return counts

    def clients_with_word_counts(self, clients: Sequence[str]) -> list[str]:
        """Return the clients whose words have come, now or before the run stopped."""
        store = self._word_store()
        return [client for client in clients if not store.missing_chunks(client)]

    def train_teachers(
        self, clients: Sequence[str], vocabulary: Vocabulary
    ) -> dict[str, dict[str, float]]:
        """Have clients train models of their own on the agreed words; return what each says of it.

        A client that has done so before says the same again.
        """
        fields, name = _training_fields(vocabulary, 0), f"{vocabulary.id[:12]}/0"
        requests = [Request(p, "train.topics", f"train/{p}/{name}", fields) for p in clients]
        parse = partial(_training_metrics, vocabulary, 0)
        return collect_replies(self.dispatcher, requests, parse, "training topic models")

    def send_consensus(
        self, clients: Sequence[str], vocabulary: Vocabulary, round_index: int, beta: str
    ) -> tuple[dict[str, dict[str, float]], list[str]]:
        """Have models trained that begin with a student's topics.

        Args:
            clients: whom to ask.
            vocabulary: the agreed words.
            round_index: number of the round, from 1.
            beta: the topics, encoded.
        Returns:
            What the clients say of these models, and who refuses digests, which stands in the
            ledger.
        """
        fields = _training_fields(vocabulary, round_index) | {"beta": beta}
        requests = [Request(p, "train.codistill", f"digest/{p}", fields) for p in clients]
        parse = partial(_training_metrics, vocabulary, round_index)
        return offer_digest(self.dispatcher, requests, parse, "training topic models")

    def collect_predictions(
        self,
        trained: Mapping[str, Mapping[str, float]],
        vocabulary: Vocabulary,
        query: TopicQuery,
        upload: TopicUploadConfig,
    ) -> set[str]:
        """Ask the teachers about the public documents; return the clients that answered for all.

        Whose model has answered in an earlier round is not asked again.

        Args:
            trained: what each client said of its model.
            vocabulary: the agreed words.
            query: temperature and kind of the word distributions.
            upload: the form in which these are sent.
        """
        complete = set[str]()
        for round_ in sorted({int(figures["round"]) for figures in trained.values()}):
            due = {
                client: ExpectedRelease(
                    self.public.id,
                    vocabulary.id,
                    len(vocabulary.words),
                    int(figures["num_topics"]),
                    None if upload.encoding == "dense" else upload.top_k,
                )
                for client, figures in trained.items()
                if figures["round"] == round_
            }
            complete |= self._collect_from(due, vocabulary, round_, query)
        require_quorum(f"answers {query.name}", len(complete), self.quorum)
        return complete

    def _collect_from(
        self,
        expected_release: Mapping[str, ExpectedRelease],
        vocabulary: Vocabulary,
        round_index: int,
        query: TopicQuery,
    ) -> set[str]:
        """Collect the answers of the models that were trained in one round."""
        name = predictions_name(round_index, query)
        fields: dict[str, Scalar] = {
            "transfer_id": self.public.id,
            "vocabulary_id": vocabulary.id,
            "round": round_index,
            "temperature": query.temperature,
            "soft_label": query.soft_label,
        }
        everything = self.public.row_range
        open_store = partial(TopicReleaseStore, self.predictions_dir, self.public, vocabulary.id)
        summaries = open_store(
            files={everything: f"{name}-summary"},
            validate=lambda p, release, _: check_summary(
                release, expected_release[p], len(self.public)
            ),
            max_bytes=lambda p, _: (
                2 * FRAMING_BYTES
                + 4 * expected_release[p].vocab_size
                + 64 * expected_release[p].num_topics
            ),
        )
        requests = [
            Request(
                client,
                "query.topics",
                f"topics/{name}/{client}/summary",
                fields | {"part": "summary"},
                summaries.max_reply_bytes(client, everything),
            )
            for client in expected_release
            if summaries.missing_chunks(client)
        ]
        self.dispatcher.request_chunk(summaries, everything, requests, "topics of the clients")
        clients = self._answering(summaries, expected_release)
        answers = open_store(
            files={rows: f"{name}-{rows[0]:09d}" for rows in self.public.chunks},
            validate=lambda p, release, rows: check_predictions(release, expected_release[p], rows),
            max_bytes=lambda p, rows: (
                2 * FRAMING_BYTES + (rows[1] - rows[0]) * expected_release[p].row_bytes()
            ),
        )
        fields["part"] = "rows"
        queries = [Request(p, "query.topics", f"topics/{name}/{p}", fields) for p in clients]
        collect_blocks(self.dispatcher, answers, queries, "answers for public documents")
        return {client for client in clients if not answers.missing_chunks(client)}

    def _answering(
        self, summaries: TopicReleaseStore, expected_release: Mapping[str, ExpectedRelease]
    ) -> list[str]:
        """Return the clients that have sent a summary.

        It may have come in an earlier round, or before the run stopped. A client that tells of other
        topics since then is left out: its blocks would not go together.
        """
        answering = []
        for client, expected in expected_release.items():
            if summaries.missing_chunks(client):
                continue
            topics = len(read_arrays(summaries.path(client, self.public.row_range))["mass"])
            if topics == expected.num_topics:
                answering.append(client)
            else:
                self.dispatcher.folder.warn(
                    f"{client} has answered for {topics} topics, tells of {expected.num_topics} now, "
                    "and is left out"
                )
        return answering

    def evaluate_teachers(
        self, trained: Mapping[str, Mapping[str, float]], vocabulary: Vocabulary
    ) -> dict[str, dict[str, float]]:
        """Return how well each teacher predicts held-out documents, as it says."""
        requests = []
        for client, figures in trained.items():
            round_ = int(figures["round"])
            fields: dict[str, Scalar] = {"vocabulary_id": vocabulary.id, "round": round_}
            requests.append(
                Request(client, "evaluate.topics", f"evaluate/{client}/{round_}", fields)
            )
        return collect_replies(self.dispatcher, requests, _test_metrics, "measuring topic models")

    def _word_store(self) -> TopicReleaseStore:
        return TopicReleaseStore(
            self.predictions_dir,
            self.public,
            self.label_id,
            files={(0, 0): "words"},  # word counts cover no public documents
            validate=lambda _, release, __: check_word_counts(
                release, self.public.id, self.label_id
            ),
            max_bytes=lambda *_: MAX_WORD_COUNT_BYTES,
        )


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

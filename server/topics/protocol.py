"""What parties with topic models are asked: their words, training, answers, and evaluation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flwr.app import RecordDict

from fedkd.files import read_arrays
from fedkd.protocol.messages import Figures, Scalar, metrics_figures
from fedkd.scenario.topics import TopicUpload
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicQuery
from fedkd.topics.protocol.release import (
    ExpectedRelease,
    check_answers,
    check_evaluation_figures,
    check_summary,
    check_training_figures,
    check_word_counts,
)
from fedkd.topics.protocol.vocabulary import unpack_words

from ..protocol import collect_blocks, collect_replies, offer_digest
from ..requests import Request, RequestDispatcher, require_quorum
from ..store import FRAMING, PublicSet
from .store import TopicReleaseStore, answer_name

MAX_WORD_COUNT_BYTES = 64_000_000  # a million words


@dataclass(frozen=True)
class TopicProtocol:
    """The requests of one round; each returns what the parties answered that did so well.

    The figures of a party's model tell the ``round`` in which that was trained: 0 for one that
    knows no digest.

    Attributes:
        dispatcher: sends them.
        intake: folder of the answers of all rounds.
        public: the public documents.
        label_id: fingerprint of the label list.
        quorum: how many parties must complete each step.
    """

    dispatcher: RequestDispatcher
    intake: Path
    public: PublicSet
    label_id: str
    quorum: int

    def collect_word_counts(self, parties: Sequence[str]) -> dict[str, dict[str, int]]:
        """Return the words of each party with their document counts."""
        store = self._word_store()
        fields: dict[str, Scalar] = {"transfer_id": self.public.id}
        (rows,) = store.blocks
        requests = [
            Request(p, "query.vocabulary", f"vocabulary/{p}", fields, store.reply_limit(p, rows))
            for p in parties
            if store.missing(p)
        ]
        self.dispatcher.ask_for_block(store, rows, requests, "words of the parties")
        counts = {}
        for party in self.told_words(parties):
            arrays = read_arrays(store.path(party, rows))
            frequencies = map(int, arrays["frequencies"].tolist())
            counts[party] = dict(zip(unpack_words(arrays["words"]), frequencies, strict=True))
        require_quorum("vocabulary", len(counts), self.quorum)
        return counts

    def told_words(self, parties: Sequence[str]) -> list[str]:
        """Return the parties whose words have come, now or before the run stopped."""
        store = self._word_store()
        return [party for party in parties if not store.missing(party)]

    def train_teachers(
        self, parties: Sequence[str], vocabulary: Vocabulary
    ) -> dict[str, dict[str, float]]:
        """Have parties train models of their own on the agreed words; return what each says of it.

        A party that has done so before says the same again.
        """
        fields, name = _training_fields(vocabulary, 0), f"{vocabulary.id[:12]}/0"
        requests = [Request(p, "train.topics", f"train/{p}/{name}", fields) for p in parties]
        parse = partial(_training_metrics, vocabulary, 0)
        return collect_replies(self.dispatcher, requests, parse, "training topic models")

    def send_digest(
        self, parties: Sequence[str], vocabulary: Vocabulary, round_: int, beta: str
    ) -> tuple[dict[str, dict[str, float]], list[str]]:
        """Have models trained that begin with a student's topics.

        Args:
            parties: whom to ask.
            vocabulary: the agreed words.
            round_: number of the round, from 1.
            beta: the topics, encoded.
        Returns:
            What the parties say of these models, and who refuses digests, which stands in the
            ledger.
        """
        fields = _training_fields(vocabulary, round_) | {"beta": beta}
        requests = [Request(p, "train.digest", f"digest/{p}", fields) for p in parties]
        parse = partial(_training_metrics, vocabulary, round_)
        return offer_digest(self.dispatcher, requests, parse, "training topic models")

    def collect_answers(
        self,
        trained: Mapping[str, Mapping[str, float]],
        vocabulary: Vocabulary,
        query: TopicQuery,
        upload: TopicUpload,
    ) -> set[str]:
        """Ask the teachers about the public documents; return the parties that answered for all.

        Whose model has answered in an earlier round is not asked again.

        Args:
            trained: what each party said of its model.
            vocabulary: the agreed words.
            query: temperature and kind of the word distributions.
            upload: the form in which these are sent.
        """
        complete = set[str]()
        for round_ in sorted({int(figures["round"]) for figures in trained.values()}):
            due = {
                party: ExpectedRelease(
                    self.public.id,
                    vocabulary.id,
                    len(vocabulary.words),
                    int(figures["topics"]),
                    None if upload.form == "dense" else upload.keep,
                )
                for party, figures in trained.items()
                if figures["round"] == round_
            }
            complete |= self._collect_from(due, vocabulary, round_, query)
        require_quorum(f"answers {query.name}", len(complete), self.quorum)
        return complete

    def _collect_from(
        self,
        due: Mapping[str, ExpectedRelease],
        vocabulary: Vocabulary,
        round_: int,
        query: TopicQuery,
    ) -> set[str]:
        """Collect the answers of the models that were trained in one round."""
        name = answer_name(round_, query)
        fields: dict[str, Scalar] = {
            "transfer_id": self.public.id,
            "vocabulary_id": vocabulary.id,
            "round": round_,
            "temperature": query.temperature,
            "soft_label": query.soft_label,
        }
        everything = self.public.rows
        open_store = partial(TopicReleaseStore, self.intake, self.public, vocabulary.id)
        summaries = open_store(
            files={everything: f"{name}-summary"},
            validate=lambda p, release, _: check_summary(release, due[p], len(self.public)),
            max_bytes=lambda p, _: 2 * FRAMING + 4 * due[p].words + 64 * due[p].topics,
        )
        requests = [
            Request(
                party,
                "query.topics",
                f"topics/{name}/{party}/summary",
                fields | {"part": "summary"},
                summaries.reply_limit(party, everything),
            )
            for party in due
            if summaries.missing(party)
        ]
        self.dispatcher.ask_for_block(summaries, everything, requests, "topics of the parties")
        parties = self._answering(summaries, due)
        answers = open_store(
            files={rows: f"{name}-{rows[0]:09d}" for rows in self.public.blocks},
            validate=lambda p, release, rows: check_answers(release, due[p], rows),
            max_bytes=lambda p, rows: 2 * FRAMING + (rows[1] - rows[0]) * due[p].row_bytes(),
        )
        fields["part"] = "rows"
        queries = [Request(p, "query.topics", f"topics/{name}/{p}", fields) for p in parties]
        collect_blocks(self.dispatcher, answers, queries, "answers for public documents")
        return {party for party in parties if not answers.missing(party)}

    def _answering(
        self, summaries: TopicReleaseStore, due: Mapping[str, ExpectedRelease]
    ) -> list[str]:
        """Return the parties that have sent a summary.

        It may have come in an earlier round, or before the run stopped. A party that tells of other
        topics since then is left out: its blocks would not go together.
        """
        answering = []
        for party, expected in due.items():
            if summaries.missing(party):
                continue
            topics = len(read_arrays(summaries.path(party, self.public.rows))["mass"])
            if topics == expected.topics:
                answering.append(party)
            else:
                self.dispatcher.folder.warn(
                    f"{party} has answered for {topics} topics, tells of {expected.topics} now, "
                    "and is left out"
                )
        return answering

    def evaluate_teachers(
        self, trained: Mapping[str, Mapping[str, float]], vocabulary: Vocabulary
    ) -> dict[str, dict[str, float]]:
        """Return how well each teacher predicts held-out documents, as it says."""
        requests = []
        for party, figures in trained.items():
            round_ = int(figures["round"])
            fields: dict[str, Scalar] = {"vocabulary_id": vocabulary.id, "round": round_}
            requests.append(Request(party, "evaluate.topics", f"evaluate/{party}/{round_}", fields))
        return collect_replies(self.dispatcher, requests, _test_metrics, "measuring topic models")

    def _word_store(self) -> TopicReleaseStore:
        return TopicReleaseStore(
            self.intake,
            self.public,
            self.label_id,
            files={(0, 0): "words"},  # word counts cover no public documents
            validate=lambda _, release, __: check_word_counts(
                release, self.public.id, self.label_id
            ),
            max_bytes=lambda *_: MAX_WORD_COUNT_BYTES,
        )


def _training_metrics(vocabulary: Vocabulary, round_: int, content: RecordDict) -> Figures:
    metrics = metrics_figures(content)
    check_training_figures(metrics, len(vocabulary.words))
    return metrics | {"round": round_}


def _test_metrics(content: RecordDict) -> Figures:
    metrics = metrics_figures(content)
    check_evaluation_figures(metrics)
    return metrics


def _training_fields(vocabulary: Vocabulary, round_: int) -> dict[str, Scalar]:
    words = "\n".join(vocabulary.words)
    return {"vocabulary": words, "vocabulary_id": vocabulary.id, "round": round_}

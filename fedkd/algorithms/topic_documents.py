"""Topic distillation on public documents, with the loss of Adhya and Sanyal (2023).

Each client trains a neural topic model, its teacher, on a shared vocabulary. For every public
document, it sends the teacher's topic posterior and word distribution. The server distills these
into one topic model, the student. The part in brackets repeats in each round:

::

    word counts ─► vocabulary ─► [ train ─► predict the documents ─► student ─► its topics ]
    (clients)                      (clients)

After the first round, each teacher starts anew from the student's topics, so a client that missed a
round can rejoin. A client that declines to train on those topics keeps its teacher and its
predictions from the first round.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import ClassVar

import numpy as np
from pydantic import Field

from fedkd.algorithms._vocabulary import TRAIN, VOCABULARY, TopicAlgorithm, as_vocabulary
from fedkd.errors import Notice, ReleaseError
from fedkd.federation.algorithm import Federation, Member, Site
from fedkd.federation.client_config import Facts
from fedkd.federation.multi_round import RepeatedDistillation
from fedkd.federation.protocol.topic_encoding import pack_words
from fedkd.federation.releases.base import Arrays
from fedkd.federation.releases.replies import CodistillationMetrics, Evaluation, TrainingMetrics
from fedkd.federation.releases.steps import Outputs, Scalars, Values
from fedkd.federation.releases.topics import TopicOutputs, TopicSummary
from fedkd.federation.schedule import Input, Step
from fedkd.federation.topics.metrics import check_evaluation_metrics, check_training_metrics
from fedkd.federation.topics.topic_interface import DistilledTopics, TopicReplies, predictions_name
from fedkd.topics.config import DEFAULT_NUM_TOPICS
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicMethod, TopicQuery
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.metrics.evaluation import evaluate_topics

CODISTILL = "codistill"
STUDENT_TOPICS = "student_topics"
ClientMetrics = dict[str, dict[str, float]]


def train(site: Site, vocabulary: Arrays, student: Values | None = None) -> dict[str, float]:
    """Client step: fit a new network, from the student's topics if there are any."""
    from fedkd.topics.teachers import fit_network  # noqa: PLC0415  # imports PyTorch

    start = [student["beta"]] if student else []
    return site.topic_model.train(as_vocabulary(vocabulary), fit_network, *start)


def summarize(query: TopicQuery, site: Site, vocabulary: Arrays) -> Arrays:
    """Client step: the mean word distribution, and each topic's top words and proportion."""
    return site.topic_model.predict(as_vocabulary(vocabulary), query)[0]


def predict(query: TopicQuery, site: Site, vocabulary: Arrays) -> Arrays:
    """Client step: each public document's topic posterior and word distribution."""
    return site.topic_model.predict(as_vocabulary(vocabulary), query)[1]


def evaluate(site: Site, vocabulary: Arrays) -> dict[str, float]:
    """Client step: the log-likelihoods of the test documents."""
    return site.topic_model.evaluate(as_vocabulary(vocabulary))


def _check_width(vocabulary: Arrays, student: Values) -> None:
    size = len(as_vocabulary(vocabulary).words)
    if student["beta"].shape[1] != size:
        raise ReleaseError(f"$key must have {size} columns, one per word.", key="beta")


class DocumentQueries(TopicAlgorithm, RepeatedDistillation):
    """The algorithm of ``topics.queries = "documents"``.

    Example:
        >>> DocumentQueries().checked_schedule(Facts(1, 50)).num_queries  # summary and predictions
        100
    """

    needs_queries: ClassVar[bool] = True

    name: str = "document-queries"
    queries: tuple[TopicQuery, ...] = Field(
        (TopicMethod().query,), description="The soft labels that the methods need."
    )
    rounds: int = Field(1, ge=1, description="Largest number of rounds.")

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Count the words once. Then train, query and evaluate a teacher in each round."""
        yield self.word_counts_step()
        for index in range(self.rounds):
            training = self._training_step(index)
            yield training
            yield from self._output_steps(training, range(facts.num_queries))

    def run(self, federation: Federation) -> None:
        """Distill new students in each round, until their coherence stops improving."""
        students = federation.topic_students

        def run_round(history: Sequence[DistilledTopics]) -> DistilledTopics:
            return students.distill(partial(self._ask, federation, history))

        self.run_rounds(federation, run_round, partial(_npmi, students.public_documents))

    def _training_step(self, index: int) -> Step:
        inputs = {"vocabulary": self.vocabulary_input()}
        if index:
            num_topics = self.topics.student.num_topics or DEFAULT_NUM_TOPICS
            shapes = {"beta": (num_topics, self.topics.max_vocab_size)}
            inputs["student"] = Input(STUDENT_TOPICS, index, shapes, dtype="float16", at_most=True)
        return Step(
            CODISTILL if index else TRAIN,
            index,
            train,
            Scalars(CodistillationMetrics if index else TrainingMetrics),
            reveals="training metrics and which of the server's words occur in private documents",
            inputs=inputs,
            check=_check_width if index else None,
            individual=True,
            required=not index,
            trains=True,
            consent=("codistillation" if index else "predictions", "topic_summary"),
        )

    def _output_steps(self, training: Step, rows: range) -> Iterator[Step]:
        """Yield the steps that query and evaluate the teacher that ``training`` has produced."""
        index = training.round
        step = partial(
            Step,
            inputs={"vocabulary": self.vocabulary_input()},
            after=training.name,
            individual=True,
            required=training.required,
            consent=tuple(dict.fromkeys(("predictions", *training.consent))),
        )
        top_k = self.topics.upload.effective_top_k
        form = "dense" if top_k is None else f"top {top_k} words and remainder"
        for query in self.queries:
            yield step(
                self._name("topic_summary", index, query),
                index,
                partial(summarize, query),
                Outputs(TopicSummary(), rows, "means over public documents"),
                reveals=TopicSummary.reveals,
            )
            processing = f"word distributions ({form}) at temperature {query.temperature}"
            yield step(
                self._name("topics", index, query),
                index,
                partial(predict, query),
                Outputs(TopicOutputs(), rows, processing),
                reveals=f"{TopicOutputs.reveals} ({len(rows)})",
            )
        yield step(
            self._name("evaluate", index),
            index,
            evaluate,
            Scalars(Evaluation, check_evaluation_metrics),
            reveals="the topic model's exact log-likelihood on the client's test documents",
            required=False,
            consent=("test_metrics", *training.consent),
        )

    def _name(self, kind: str, index: int, query: TopicQuery | None = None) -> str:
        """Return the name of a step, given its round and the soft labels that it asks for.

        A client accepts or declines all steps of one name together. Later rounds therefore have
        other names, so that a client can decline them and still take part in the first round.
        """
        name = f"codistilled_{kind}" if index else kind
        position = self.queries.index(query) if query else 0
        return f"{name}_{position + 1}" if position else name

    def _ask(self, federation: Federation, history: Sequence[DistilledTopics]) -> TopicReplies:
        """Take a round's steps. Failing clients are left out, as long as there is a quorum.

        Clients are grouped by the round in which their teacher is trained: the current one, or
        round 0 for those that decline to train on the student's topics.
        """
        index = len(history)
        if history:
            vocabulary = history[-1].vocabulary
            present = federation.present()
            declining = _offer_topics(federation, index, history[-1], present)
            groups = {index: [c for c in present if c not in declining], 0: declining}
        else:
            vocabulary, sizes = self.share_vocabulary(federation)
            present = federation.present()
            groups = {0: [client for client in present if sizes.get(client) != 0]}
        clients: ClientMetrics = {}
        scores: ClientMetrics = {}
        for trained_in, among in groups.items():
            trained = _train(federation, trained_in, among, vocabulary)
            for query in self.queries:
                trained = self._query(federation, trained_in, trained, vocabulary, query)
            evaluation = self._name("evaluate", trained_in)
            scores |= _as_floats(federation.gather(evaluation, trained_in, trained))
            for client, metrics in trained.items():
                size = present[client].num_samples
                clients[client] = metrics | {"round": trained_in, "num_samples": size}
        federation.require_quorum("topics", clients)
        empty = {c: int(m["num_empty_docs"]) for c, m in clients.items() if m["num_empty_docs"]}
        if empty:
            text = f"Number of private documents with no in-vocabulary words: {empty}."
            federation.report(Notice(text, code="empty_documents"))
        return TopicReplies(vocabulary.words, {}, dict(sorted(clients.items())), scores)

    def _query(
        self,
        federation: Federation,
        index: int,
        trained: ClientMetrics,
        vocabulary: Vocabulary,
        query: TopicQuery,
    ) -> ClientMetrics:
        """Gather the soft labels of a round's teachers, and return those that sent them all."""
        top_k = self.topics.upload.effective_top_k
        outputs = {
            client: TopicOutputs.of(len(vocabulary.words), int(metrics["num_topics"]), top_k)
            for client, metrics in trained.items()
        }
        file = predictions_name(index, query)
        summaries = federation.gather(
            self._name("topic_summary", index, query),
            index,
            trained,
            save_as=f"{file}-summary",
            expect=lambda client: TopicSummary(**outputs[client].sizes),
        )
        # A stored summary may be from an earlier round or attempt. Exclude a client that now
        # reports another number of topics, because its predictions would not match that summary.
        consistent = []
        for client, summary in summaries.items():
            before = len(summary["mass"])
            reported = int(trained[client]["num_topics"])
            if before == reported:
                consistent.append(client)
            else:
                text = f"Excluded {client}: it went from {before} to {reported} topics."
                federation.report(Notice(text, code="num_topics_changed"))
        name = self._name("topics", index, query)
        sent = federation.gather(name, index, consistent, save_as=file, expect=outputs.__getitem__)
        return {client: trained[client] for client in sent}


def _offer_topics(
    federation: Federation, index: int, last: DistilledTopics, present: Mapping[str, Member]
) -> list[str]:
    """Send the inputs of a later round, and return the clients that decline to train on them."""
    federation.send(VOCABULARY, 0, {"words": pack_words(last.vocabulary.words)})
    beta = last.topics.clip(min=np.finfo(np.float16).min).astype(np.float16)
    # Store the topics, because a client refuses a second value for the same round. A run that
    # resumes on another machine could otherwise compute slightly different numbers.
    pinned = federation.once(f"{STUDENT_TOPICS} {index}", {"beta": beta}.copy)
    federation.send(STUDENT_TOPICS, index, pinned)
    declining = [client for client, member in present.items() if CODISTILL not in member.steps]
    for client in declining:
        text = f"{client} declined to train on the student's topics, which needs its consent."
        federation.report(Notice(text, code="consensus_refused", clients=[client]))
    return declining


def _train(
    federation: Federation, index: int, among: Collection[str], vocabulary: Vocabulary
) -> ClientMetrics:
    check = partial(check_training_metrics, vocab_size=len(vocabulary.words))
    return _as_floats(federation.gather(CODISTILL if index else TRAIN, index, among, check=check))


def _as_floats(replies: Mapping[str, Values]) -> ClientMetrics:
    return {c: {name: v.item() for name, v in values.items()} for c, values in replies.items()}


def _npmi(documents: Sequence[str], student: DistilledTopics) -> float:
    """Return the student's topic coherence (NPMI), or the minimum of −1 if it is undefined."""
    words = np.array(student.vocabulary.words)[top_words(student.topics)]
    npmi, *_ = evaluate_topics(documents, words.tolist())
    return float(np.nan_to_num(npmi, nan=-1.0))

"""The server side of a topic modeling run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedkd.files import read_json, write_json
from fedkd.report.results import SeedResult
from fedkd.scenario.topics import Topics
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import distinct_queries, parse_topic_methods
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.metrics.evaluation import measure_topics
from fedkd.topics.model.settings import student_settings
from fedkd.topics.protocol.encoding import encode_beta
from fedkd.topics.protocol.vocabulary import TOLD_BY_ONE, agree_on_vocabulary

from ..protocol import deliver_texts, describe_parties
from ..requests import require_quorum
from ..task import Draw, RunContext
from .distil import PublicDocuments, TopicStudentTrainer
from .protocol import TopicProtocol
from .result import TopicRound, evaluate_topic_models
from .store import TopicIntake


class TopicServer:
    """Implements :class:`server.task.ServerTask` for topic models."""

    def __init__(self, context: RunContext) -> None:
        self.context = context
        self.topics = context.scenario.topics or Topics()
        self.methods = parse_topic_methods(context.scenario.method)
        self.protocol = TopicProtocol(
            context.dispatcher,
            context.folder.intake,
            context.transfer,
            context.label_id,
            context.quorum,
        )

    def run_round(self, draw: Draw, history: Sequence[TopicRound]) -> TopicRound:
        """Collect the teachers' topic outputs, then distill one student per method."""
        folder = draw.folder
        file = folder.topics_checkpoint(draw.number)
        with folder.stage("parties"):
            if not file.is_file():
                write_json(file, self._ask(draw, history))
            answers = read_json(file)
        self.protocol.dispatcher.remember_spent(answers.get("out_of_budget", ()))
        trainer = self._trainer(draw.number, history, answers)
        students = {}
        for method in self.methods:
            with folder.stage(f"distil {method.key}"):
                students[method.key] = trainer.distil(method)
        return TopicRound(folder, self.methods, trainer, answers["teachers"], students)

    def score(self, outcome: TopicRound) -> float:
        """Return the NPMI of the first student's topics on the public documents."""
        documents, student = outcome.trainer.documents, outcome.students[outcome.methods[0].key]
        words = np.array(documents.vocabulary.words)[top_words(student.topics)]
        return float(np.nan_to_num(measure_topics(documents.texts, words.tolist())[0], nan=-1.0))

    def evaluate(self, history: Sequence[TopicRound]) -> SeedResult:
        """Evaluate the topics of students and teachers."""
        return evaluate_topic_models(self.context, history)

    def _trainer(
        self, number: int, history: Sequence[TopicRound], answers: Mapping[str, Any]
    ) -> TopicStudentTrainer:
        """Return what trains a round's students on the answers that :meth:`_ask` has collected."""
        protocol, vocabulary = self.protocol, Vocabulary(tuple(answers["vocabulary"]))
        folder, queries = protocol.dispatcher.folder, distinct_queries(self.methods)
        intake = TopicIntake(
            *(protocol.intake, protocol.public, vocabulary),
            *(number, answers["parties"], queries),
        )
        if history:
            documents = history[0].trainer.documents
        else:
            model = student_settings(self.topics.student, self.topics.encoder)
            texts = protocol.public.texts, self.context.test.texts
            documents = PublicDocuments(folder.public, model, vocabulary, *texts)
        seed, most_share = self.context.seed, self.context.scenario.targets.most_share
        return TopicStudentTrainer(folder, self.topics, seed, intake, documents, most_share)

    def _ask(self, draw: Draw, history: Sequence[TopicRound]) -> dict[str, Any]:
        """Have teachers trained and ask them about the public documents.

        A party that fails is left out, with the reason in ``events.jsonl``, while there is a
        quorum.

        Returns:
            What ``sealed-<round>.json`` keeps: the vocabulary, what the parties said of their
            models, how well these predict held-out documents, and whose budget is spent.
        """
        protocol = replace(self.protocol, quorum=draw.quorum)
        folder = protocol.dispatcher.folder
        sizes = describe_parties(
            protocol.dispatcher, self.context.parties, draw.quorum, protocol.label_id
        )
        if history:
            vocabulary = history[0].trainer.documents.vocabulary
            able = draw.parties - protocol.dispatcher.out_of_budget
            present = self._deliver([party for party in sizes if party in able], history)
            trained = self._teach(protocol, present, history)
        else:
            counts = protocol.collect_word_counts(self._deliver(list(sizes), history))
            vocabulary, silent, lacking = agree_on_vocabulary(
                counts, sizes, protocol.public.texts, self.topics
            )
            if lacking:
                folder.warn(f"{lacking:,} words {TOLD_BY_ONE}")
            for party in silent:
                folder.warn(f"{party} tells no word that was agreed on")
            present = [party for party in counts if party in draw.parties]
            trained = protocol.train_teachers(present, vocabulary)
        require_quorum("train", len(trained), draw.quorum)
        for query in distinct_queries(self.methods):
            complete = protocol.collect_answers(trained, vocabulary, query, self.topics.upload)
            trained = {party: trained[party] for party in trained if party in complete}
        require_quorum("all questions", len(trained), draw.quorum)
        empty = {party: int(f["empty"]) for party, f in trained.items() if f.get("empty")}
        if empty:
            folder.warn(f"private documents without an agreed word: {empty}")
        teachers = protocol.evaluate_teachers(trained, vocabulary)
        answered = {party: {**figures, "rows": sizes[party]} for party, figures in trained.items()}
        if history and self.context.rounds.keep_answers:
            last = history[-1]
            answered = {p: dict(f) for p, f in last.trainer.intake.parties.items()} | answered
            teachers = {p: dict(f) for p, f in last.teachers.items()} | teachers
        return {
            "vocabulary": list(vocabulary.words),
            "vocabulary_id": vocabulary.id,
            "parties": dict(sorted(answered.items())),
            "teachers": dict(sorted(teachers.items())),
            "out_of_budget": sorted(protocol.dispatcher.out_of_budget),
        }

    def _deliver(self, parties: Sequence[str], history: Sequence[TopicRound]) -> list[str]:
        """Send the public texts to parties that lack them; return those that have them all."""
        if self.context.scenario.data.transfer.delivery != "server":
            return list(parties)
        known = set(self.protocol.told_words(parties))
        known |= {party for outcome in history for party in outcome.trainer.intake.parties}
        served = [party for party in parties if party not in known]
        for texts in (self.protocol.public, self.context.test):
            served = deliver_texts(self.protocol.dispatcher, texts, served)
        return [party for party in parties if party in known or party in served]

    def _teach(
        self, protocol: TopicProtocol, parties: Sequence[str], history: Sequence[TopicRound]
    ) -> dict[str, dict[str, float]]:
        """Have models begin with the last round's first student; return what parties say of them.

        Who refuses that answers from a model of its own.
        """
        vocabulary = history[0].trainer.documents.vocabulary
        beta = encode_beta(history[-1].students[self.methods[0].key].topics)
        trained, refusing = protocol.send_digest(parties, vocabulary, len(history), beta)
        trained |= protocol.train_teachers(refusing, vocabulary)
        return dict(sorted(trained.items()))

"""The server side of a topic modeling run with document queries."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedkd._utils.files import read_json, write_json
from fedkd.app.report.results import SeedResult
from fedkd.errors import Notice
from fedkd.federation.topics.encoding import encode_beta
from fedkd.federation.topics.vocabulary import build_shared_vocabulary
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import distinct_queries, parse_topic_methods
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.metrics.evaluation import evaluate_topics
from fedkd.topics.model.settings import student_settings

from ..protocol import discover_clients
from ..requests import require_quorum
from ..store import drop_excluded_clients, not_stored_error
from ..task import ClientSample, TopicContext
from .distill import PublicDocuments, TopicStudentTrainer
from .protocol import TopicProtocol
from .result import TopicRound, evaluate_topic_models
from .store import TopicTeacherPredictions


class TopicServer:
    """Implementation of :class:`server.task.ServerTask` for document queries."""

    def __init__(self, context: TopicContext) -> None:
        self.context = context
        self.topics = context.plan.topics
        self.methods = parse_topic_methods(context.plan.method)
        self.protocol = TopicProtocol.for_run(context)

    def run_round(self, draw: ClientSample, history: Sequence[TopicRound]) -> TopicRound:
        """Collect the teachers' topic outputs, then distill one student per method."""
        folder = draw.folder
        file = folder.topics_checkpoint(draw.round_index)
        with folder.stage("clients"):
            if not file.is_file():
                write_json(file, self._query_clients(draw, history))
            checkpoint = read_json(file)
        self.protocol.dispatcher.out_of_budget.update(checkpoint.get("out_of_budget", ()))
        trainer = self._trainer(draw.round_index, history, checkpoint)
        if folder.origin.is_file():
            checkpoint = self._select_stored(trainer.predictions, checkpoint)
            write_json(file, checkpoint)
            trainer = self._trainer(draw.round_index, history, checkpoint)
        students = trainer.distill_all(self.methods)
        return TopicRound(folder, self.methods, trainer, checkpoint["teachers"], students)

    def score(self, outcome: TopicRound) -> float:
        """Return the NPMI of the first student's topics on the public documents."""
        documents = outcome.trainer.documents
        student = outcome.students[outcome.methods[0].key]
        words = np.array(documents.vocabulary.words)[top_words(student.topics)]
        npmi = evaluate_topics(documents.texts, words.tolist())[0]
        return float(np.nan_to_num(npmi, nan=-1.0))

    def evaluate(self, history: Sequence[TopicRound]) -> SeedResult:
        """Evaluate the topics of students and teachers."""
        return evaluate_topic_models(self.context, history)

    def _select_stored(
        self, store: TopicTeacherPredictions, checkpoint: dict[str, Any]
    ) -> dict[str, Any]:
        """Check the releases copied by ``fedkd redistill``, and drop those of excluded clients."""
        if not all(store.files(method) for method in self.methods):
            raise not_stored_error("word distributions of another type or temperature")
        kept = drop_excluded_clients(self.context.folder, store.clients)
        if len(kept) < len(store.clients) and self.topics.vocabulary.strategy != "public":
            message = "The vocabulary still reflects the word counts of the excluded clients."
            self.context.folder.warn(Notice(message, code="excluded_vocabulary"))
        for name in ("clients", "teachers"):
            checkpoint[name] = {c: m for c, m in checkpoint[name].items() if c in kept}
        return checkpoint

    def _trainer(
        self, round_index: int, history: Sequence[TopicRound], checkpoint: Mapping[str, Any]
    ) -> TopicStudentTrainer:
        protocol = self.protocol
        vocabulary = Vocabulary(tuple(checkpoint["vocabulary"]))
        folder = protocol.dispatcher.folder
        queries = distinct_queries(self.methods)
        clients = checkpoint["clients"]
        store = TopicTeacherPredictions(
            protocol.predictions_dir, protocol.public, vocabulary, round_index, clients, queries
        )
        if history:
            documents = history[0].trainer.documents
        else:
            model = student_settings(self.topics.student, self.topics.encoder)
            texts = protocol.public.inputs, self.context.test.inputs
            documents = PublicDocuments(folder.public, model, vocabulary, *texts)
        seed = self.context.seed
        max_weight = self.context.plan.aggregation.max_client_weight
        return TopicStudentTrainer(folder, self.topics, seed, store, documents, max_weight)

    def _query_clients(self, draw: ClientSample, history: Sequence[TopicRound]) -> dict[str, Any]:
        """Train the teachers, collect their predictions and return the round's checkpoint.

        As long as the quorum is met, failing clients are skipped and logged in ``events.jsonl``.
        """
        protocol = replace(self.protocol, quorum=draw.quorum)
        folder = protocol.dispatcher.folder
        sizes = discover_clients(
            protocol.dispatcher, self.context.clients, draw.quorum, protocol.label_id
        )
        if history:
            vocabulary = history[0].trainer.documents.vocabulary
            eligible = draw.clients - protocol.dispatcher.out_of_budget
            present = [client for client in sizes if client in eligible]
            trained = self._codistill(protocol, present, history)
        else:
            counts = protocol.collect_word_counts(sizes)
            vocabulary, warnings = build_shared_vocabulary(
                counts, sizes, protocol.public.inputs, self.topics
            )
            for warning in warnings:
                folder.warn(warning)
            present = [client for client in counts if client in draw.clients]
            trained = protocol.train_teachers(present, vocabulary)
        require_quorum("train", len(trained), draw.quorum)
        for query in distinct_queries(self.methods):
            complete = protocol.collect_predictions(trained, vocabulary, query, self.topics.upload)
            trained = {client: trained[client] for client in trained if client in complete}
        empty = {c: int(m["num_empty_docs"]) for c, m in trained.items() if m["num_empty_docs"]}
        if empty:
            message = f"Number of private documents with no in-vocabulary words: {empty}."
            folder.warn(Notice(message, code="empty_documents"))
        teachers = protocol.evaluate_teachers(trained, vocabulary)
        clients = {
            client: {**metrics, "num_samples": sizes[client]} for client, metrics in trained.items()
        }
        return {
            "vocabulary": list(vocabulary.words),
            "vocabulary_id": vocabulary.id,
            "clients": dict(sorted(clients.items())),
            "teachers": dict(sorted(teachers.items())),
            "out_of_budget": sorted(protocol.dispatcher.out_of_budget),
        }

    def _codistill(
        self, protocol: TopicProtocol, clients: Sequence[str], history: Sequence[TopicRound]
    ) -> dict[str, dict[str, float]]:
        """Retrain teachers from the previous student's topics and return their training metrics.

        Clients that refuse codistillation use an independently trained teacher instead.
        """
        vocabulary = history[0].trainer.documents.vocabulary
        beta = encode_beta(history[-1].students[self.methods[0].key].topics)
        trained, refused = protocol.send_consensus(clients, vocabulary, len(history), beta)
        trained |= protocol.train_teachers(refused, vocabulary)
        return dict(sorted(trained.items()))

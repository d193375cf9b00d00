"""Train and evaluate the students that learn from predictions on public documents."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import read_json
from fedkd.federation.plan import TopicPlan
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.topics.metrics import TRAINING_COUNTS
from fedkd.federation.topics.topic_interface import DistilledTopics, TopicReplies
from fedkd.results.seed_result import SeedResult
from fedkd.students.topics.stored_predictions import TopicTeacherPredictions
from fedkd.students.topics.topic_scores import TopicScorer, write_topics
from fedkd.students.topics.topic_trainer import PublicDocuments, TopicStudent, TopicStudentTrainer
from fedkd.topics.alignment import hellinger, topic_features
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicMethod, distinct_queries, parse_topic_methods
from fedkd.topics.metrics.coherence import npmi
from fedkd.topics.metrics.diversity import diversity, top_words
from fedkd.topics.metrics.evaluation import TopicEvaluator
from fedkd.topics.model.inference import (
    evaluate_likelihood,
    infer_posterior,
    perplexity,
    word_distributions,
)
from fedkd.topics.model.settings import student_settings


@dataclass(frozen=True)
class TopicRound:
    """Outcome of one round of topic model distillation.

    Attributes:
        folder: Run directory of the round.
        methods: Distillation methods. The first is the primary one.
        trainer: Student trainer, with the teacher predictions and public documents.
        teacher_metrics: Self-reported test metrics by client.
        students: Trained students by method key.
    """

    folder: RunDirectory
    methods: Sequence[TopicMethod]
    trainer: TopicStudentTrainer
    teacher_metrics: Mapping[str, Mapping[str, float]]
    students: Mapping[str, TopicStudent]


@dataclass(frozen=True)
class DocumentStudents:
    """The students of all rounds of one seed, whose run directory is ``folder``."""

    plan: TopicPlan
    seed: int
    folder: RunDirectory
    _history: list[TopicRound] = field(default_factory=list)

    def has_releases(self, replies: TopicReplies) -> bool:
        """Return whether the soft labels of every method are stored."""
        return all(map(self._predictions(replies).files, parse_topic_methods(self.plan.method)))

    def distill(self, folder: RunDirectory, replies: TopicReplies) -> DistilledTopics:
        """Train one student per method, in the directory of the next round."""
        plan = self.plan
        methods = parse_topic_methods(plan.method)
        store = self._predictions(replies)
        documents = self._documents(store.vocabulary)
        max_weight = plan.aggregation.max_client_weight
        trainer = TopicStudentTrainer(folder, self.seed, store, documents, max_weight)
        students = trainer.distill_all(methods)
        self._history.append(TopicRound(folder, methods, trainer, replies.teachers, students))
        return DistilledTopics(store.vocabulary, students[methods[0].key].topics)

    def evaluate(self) -> SeedResult:
        """Evaluate the topics of students and teachers."""
        return evaluate_topic_models(self.seed, self._history)

    def _predictions(self, replies: TopicReplies) -> TopicTeacherPredictions:
        return TopicTeacherPredictions(
            self.folder.transfer_predictions,
            range(0, self.folder.read_manifest().num_transfer, self.plan.requests.chunk_size),
            Vocabulary(tuple(replies.vocabulary)),
            len(self._history),
            replies.clients,
            distinct_queries(parse_topic_methods(self.plan.method)),
        )

    def _documents(self, vocabulary: Vocabulary) -> PublicDocuments:
        if self._history:
            return self._history[0].trainer.documents
        model = student_settings(self.plan.topics.student, self.plan.topics.encoder)
        texts = self.folder.public_inputs("transfer")
        test = self.folder.public_inputs("test") if self.plan.data.has_test_set else ()
        return PublicDocuments(self.folder.public, model, vocabulary, texts, test)


def evaluate_topic_models(seed: int, history: Sequence[TopicRound]) -> SeedResult:
    """Evaluate students and teachers, and write their topics to ``topics.json``."""
    outcome = history[-1]
    folder = outcome.folder
    store = outcome.trainer.predictions
    scorer = TopicScorer(folder, store.vocabulary, cross_validates=False)
    evaluator = scorer.evaluator
    students = {m.key: _evaluate_student(outcome, m, scorer) for m in outcome.methods}
    teachers = {f"teacher/{c}": _evaluate_teacher(outcome, c, evaluator) for c in store.clients}
    clients = {
        client: {key: trained[key] for key in TRAINING_COUNTS} | {"teacher": "topics"}
        for client, trained in store.clients.items()
    }
    matches = {m.key: _match_clients(outcome, m) for m in outcome.methods}
    write_topics(folder, students | teachers, vocabulary_id=store.vocabulary.id, matches=matches)
    return SeedResult(
        folder=folder,
        seed=seed,
        methods=students,
        baselines=teachers,
        clients=clients,
        hashes={
            "vocabulary": store.vocabulary.id,
            "teacher_predictions": store.content_hash(),
        },
        vocab_size=len(store.vocabulary.words),
        rounds=describe_rounds(history, evaluator),
    )


def describe_rounds(
    history: Sequence[TopicRound], evaluator: TopicEvaluator
) -> list[dict[str, Any]]:
    """Return student and teacher metrics for each round, or an empty list for a single round."""
    if len(history) == 1:
        return []
    rounds = []
    for outcome in history:
        store = outcome.trainer.predictions
        public = outcome.trainer.documents
        students = {
            key: _round_metrics(
                evaluator,
                top_words(student.topics),
                evaluate_likelihood(student.network, public.test).perplexity()
                if public.test_texts
                else None,
            )
            for key, student in outcome.students.items()
        }
        clients = {
            client: _round_metrics(
                evaluator,
                store.top_words(client, outcome.methods[0]),
                _test_perplexity(outcome.teacher_metrics.get(client, {})),
            )
            for client in store.clients
        }
        rounds.append({"students": students, "clients": clients})
    return rounds


def _round_metrics(
    evaluator: TopicEvaluator, topics: Int64Array, perplexity: float | None
) -> dict[str, float | None]:
    coherence = npmi(evaluator.npmi_counts, topics).mean
    return {"npmi": coherence, "diversity": diversity(topics), "perplexity": perplexity}


def _test_perplexity(metrics: Mapping[str, float]) -> float | None:
    if not metrics.get("num_tokens"):
        return None
    return perplexity(metrics["log_likelihood"], metrics["num_tokens"])


def _evaluate_student(
    outcome: TopicRound, method: TopicMethod, scorer: TopicScorer
) -> dict[str, Any]:
    student = outcome.students[method.key]
    history = read_json(student.folder / "history.json")
    metrics = scorer.score(student.network, outcome.trainer.documents.model)
    return metrics | {"loss": history[-1] if history else {}}


def _evaluate_teacher(
    outcome: TopicRound, client: str, evaluator: TopicEvaluator
) -> dict[str, Any]:
    """Evaluate a teacher from its top words and self-reported likelihoods."""
    word_ids = outcome.trainer.predictions.top_words(client, outcome.methods[0])
    metrics = evaluator.evaluate(word_ids)
    reported = outcome.teacher_metrics.get(client, {})
    test_perplexity = _test_perplexity(reported)
    if test_perplexity is not None:
        metrics["perplexity"] = test_perplexity
    if reported.get("local_num_tokens"):
        local = perplexity(reported["local_log_likelihood"], reported["local_num_tokens"])
        metrics["clients"] = {client: {"perplexity": local}}
    return metrics


def _match_clients(outcome: TopicRound, method: TopicMethod) -> dict[str, Any]:
    """Return 1 − Hellinger distance per client, shape (num_student_topics, num_client_topics)."""
    trainer = outcome.trainer
    network = outcome.students[method.key].network
    mean, log_variance = infer_posterior(network, trainer.documents.transfer)
    temperature = trainer.predictions.query(method).temperature
    words = word_distributions(
        network, mean, log_variance, samples=1, seed=0, temperature=temperature
    )
    student = topic_features(np.asarray(mean, np.float64), words)
    return {
        client: {"similarity": np.round(1 - hellinger(student.words, teacher.words), 4).tolist()}
        for client, teacher in trainer.client_features(method).items()
    }

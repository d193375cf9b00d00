"""Evaluate the student and teacher topic models of one seed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import read_json
from fedkd.app.report.results import SeedResult
from fedkd.app.tasks.topics.scoring import TopicScorer, write_topics
from fedkd.app.tasks.topics.students.distill import TopicStudent, TopicStudentTrainer
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.topics.metrics import TRAINING_COUNTS
from fedkd.topics.alignment import hellinger, topic_features
from fedkd.topics.method import TopicMethod
from fedkd.topics.metrics.coherence import npmi
from fedkd.topics.metrics.diversity import diversity, top_words
from fedkd.topics.metrics.evaluation import TopicEvaluator
from fedkd.topics.model.inference import (
    evaluate_likelihood,
    infer_posterior,
    perplexity,
    word_distributions,
)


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

"""The measurements of one seed with topic models: students and teachers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from fedkd._utils.arrays import Int64Array, softmax
from fedkd._utils.files import read_arrays, read_json, read_rows, write_json
from fedkd.errors import DataError
from fedkd.report.results import SeedResult
from fedkd.run_directory import RunDirectory
from fedkd.topics.alignment import hellinger, match_topics, topic_features
from fedkd.topics.method import TopicMethod
from fedkd.topics.metrics.coherence import npmi
from fedkd.topics.metrics.diversity import diversity, top_words
from fedkd.topics.metrics.evaluation import TopicEvaluator
from fedkd.topics.metrics.perplexity import perplexity
from fedkd.topics.metrics.quality import downstream_accuracy, evaluate_recovery
from fedkd.topics.model.factory import count_parameters
from fedkd.topics.model.inference import (
    evaluate_likelihood,
    infer_posterior,
    infer_proportions,
    word_distributions,
)
from fedkd.topics.prepare import load_true_topics

from ..result import student_hash
from ..task import RunContext
from .distill import TopicStudent, TopicStudentTrainer


@dataclass(frozen=True)
class TopicRound:
    """What a round came to.

    Attributes:
        folder: the run folder, at the round.
        methods: the students' methods, the first of them the main one.
        trainer: holds the answers and the documents.
        teacher_metrics: how well each client's model predicts held-out documents, as it says.
        students: by the methods' keys.
    """

    folder: RunDirectory
    methods: Sequence[TopicMethod]
    trainer: TopicStudentTrainer
    teacher_metrics: Mapping[str, Mapping[str, float]]
    students: Mapping[str, TopicStudent]


@dataclass(frozen=True)
class GroundTruth:
    """What a simulation knows of the documents.

    Attributes:
        public: classes of the public documents, (documents,).
        test: classes of the held-out documents, (documents,).
        owner: the client that a held-out document belongs to, as an index of ``clients``.
        clients: names of the clients.
    """

    public: Int64Array
    test: Int64Array
    owner: Int64Array
    clients: tuple[str, ...]


def evaluate_topic_models(context: RunContext, history: Sequence[TopicRound]) -> SeedResult:
    """Evaluate students and teachers, and write their topics to ``topics.json``."""
    outcome = history[-1]
    folder, intake = outcome.folder, outcome.trainer.predictions
    arrays = read_arrays(folder.test_labels)
    public, test, owner = (
        np.asarray(arrays[name], np.int64) for name in ("transfer", "test", "client")
    )
    truth = GroundTruth(public, test, owner, context.clients)
    reference = read_rows(folder.root / "reference.jsonl")["text"]
    evaluator = TopicEvaluator.from_texts(reference, intake.vocabulary.words)
    students = {m.key: _measure_student(outcome, m, evaluator, truth) for m in outcome.methods}
    references = {f"teacher/{p}": _measure_teacher(outcome, p, evaluator) for p in intake.clients}
    clients = {}
    for client, trained in intake.clients.items():
        errors = outcome.teacher_metrics.get(client, {})
        clients[client] = {
            **{
                key: trained[key]
                for key in ("num_samples", "num_topics", "vocab_size", "num_empty_docs")
            },
            "teacher": "topics",
            "upload_error": {k: v for k, v in errors.items() if k.startswith("upload_")},
        }
    measured = {**students, **references}
    topics = {
        "vocabulary_id": intake.vocabulary.id,
        "topics": {name: model["topics"] for name, model in measured.items()},
        "npmi": {name: model["npmi_by_topic"] for name, model in measured.items()},
        "matches": {m.key: _match_clients(outcome, m) for m in outcome.methods},
    }
    write_json(folder.root / "topics.json", topics)
    return SeedResult(
        folder=folder,
        seed=context.seed,
        methods=students,
        baselines=references,
        clients=clients,
        hashes={
            "vocabulary": intake.vocabulary.id,
            "teacher_predictions": intake.content_hash(),
            "student": {key: student_hash(folder, key) for key in students},
        },
        vocab_size=len(intake.vocabulary.words),
        rounds=describe_rounds(history, evaluator),
    )


def describe_rounds(
    history: Sequence[TopicRound], evaluator: TopicEvaluator
) -> list[dict[str, Any]]:
    """Return the figures of each of several rounds, for the result; nothing of a single one.

    ``students`` holds NPMI, diversity and perplexity on held-out documents by method, ``clients``
    the same of the model that each client answered with.
    """
    if len(history) == 1:
        return []
    figures = []
    for outcome in history:
        intake, test = outcome.trainer.predictions, outcome.trainer.test
        students = {
            key: _measure_topics(
                evaluator,
                top_words(student.topics),
                evaluate_likelihood(student.network, test).perplexity(),
            )
            for key, student in outcome.students.items()
        }
        clients = {
            client: _measure_topics(
                evaluator,
                intake.top_words(client, outcome.methods[0]),
                _held_out_perplexity(outcome.teacher_metrics.get(client, {})),
            )
            for client in intake.clients
        }
        figures.append({"students": students, "clients": clients})
    return figures


def _measure_topics(
    evaluator: TopicEvaluator, topics: Int64Array, perplexity: float | None
) -> dict[str, float | None]:
    """Return what a round's figures say of topics, given as their first words (topics, 10)."""
    coherence = npmi(evaluator.npmi_counts, topics).mean
    return {"npmi": coherence, "diversity": diversity(topics), "perplexity": perplexity}


def _held_out_perplexity(metrics: Mapping[str, float]) -> float | None:
    """Return the perplexity of a client's model on held-out documents, None where it told none."""
    if not metrics.get("num_tokens"):
        return None
    return perplexity(metrics["log_likelihood"], metrics["num_tokens"])


def _measure_student(
    outcome: TopicRound, method: TopicMethod, evaluator: TopicEvaluator, truth: GroundTruth
) -> dict[str, Any]:
    """Return what ``result.json`` says of a student."""
    trainer, student = outcome.trainer, outcome.students[method.key]
    likelihood = evaluate_likelihood(student.network, trainer.test)
    owned_rows = {name: truth.owner == number for number, name in enumerate(truth.clients)}
    history = read_json(student.folder / "history.json")
    measured = evaluator.evaluate(top_words(student.topics)) | {
        "perplexity": likelihood.perplexity(),
        "clients": {
            client: {"perplexity": likelihood.perplexity(documents)}
            for client, documents in owned_rows.items()
            if likelihood.num_tokens[documents].sum()
        },
        "accuracy": _accuracy(student, trainer, truth),
        "parameters": count_parameters(
            trainer.settings(method), student.network.shape, trainer.predictions.public.texts
        ),
        "loss": history[-1] if history else {},
    }
    generator_topics = load_true_topics(outcome.folder, trainer.predictions.vocabulary.words)
    if generator_topics is not None:
        measured["true_topics"] = asdict(
            evaluate_recovery(softmax(student.topics), generator_topics)
        )
    return measured


def _accuracy(
    student: TopicStudent, trainer: TopicStudentTrainer, truth: GroundTruth
) -> float | None:
    """Return how well a linear classifier names the class of a held-out document from θ."""
    documents = trainer.public, trainer.test
    theta = np.concatenate([infer_proportions(student.network, d) for d in documents])
    splits = np.repeat(["train", "test"], [len(d) for d in documents])
    try:
        return downstream_accuracy(theta, np.concatenate([truth.public, truth.test]), splits)
    except DataError:
        return None


def _measure_teacher(outcome: TopicRound, client: str, evaluator: TopicEvaluator) -> dict[str, Any]:
    """Return what ``result.json`` says of a client's model, by its topics and its own figures."""
    first_words = outcome.trainer.predictions.top_words(client, outcome.methods[0])
    measured, figures = evaluator.evaluate(first_words), outcome.teacher_metrics.get(client, {})
    held_out = _held_out_perplexity(figures)
    if held_out is not None:
        measured["perplexity"] = held_out
    if figures.get("local_num_tokens"):
        own_perplexity = perplexity(figures["local_log_likelihood"], figures["local_num_tokens"])
        measured["clients"] = {client: {"perplexity": own_perplexity}}
    return measured


def _match_clients(outcome: TopicRound, method: TopicMethod) -> dict[str, Any]:
    """Return which of each client's topics matches a student's.

    For each client ``similarity`` (student's topics, client's topics), 1 less the Hellinger distance of
    their words, and ``match``, for every topic of the student the number of the client's topic that
    matches it best, one to one (None where there is none).
    """
    trainer, network = outcome.trainer, outcome.students[method.key].network
    mean, log_variance = infer_posterior(network, trainer.public)
    temperature = trainer.predictions.query(method).temperature
    words = word_distributions(
        network, mean, log_variance, samples=1, seed=0, temperature=temperature
    )
    student = topic_features(np.asarray(mean, np.float64), words)
    matches = {}
    for client, teacher in trainer.client_features(method).items():
        matching = match_topics(teacher, student)
        likeness = 1 - hellinger(student.words, teacher.words)
        matches[client] = {
            "similarity": np.round(likeness, 4).tolist(),
            "match": [int(column.argmax()) if column.any() else None for column in matching.T],
        }
    return matches

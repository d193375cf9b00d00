"""The parts of a dry run that are specific to word queries."""

from __future__ import annotations

import math

from fedkd.app.prepare.topic_data import DEFAULT_CLASS_NAME, baseline_warnings, check_lsa_corpus
from fedkd.app.prepare.topic_limits import response_bytes
from fedkd.app.report.terminal.dry_run import DryRun, PlanItem
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.federated_data import FederatedData
from fedkd.errors import DataError
from fedkd.federation.plan import num_pseudo_documents
from fedkd.federation.privacy.description import describe_statistics
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.protocol.word_counts import release_word_counts
from fedkd.federation.releases.topic_statistics import SKETCH, WEIGHT_PER_DOCUMENT
from fedkd.topics.method import WORD_COUNT_CONTROL, word_query_students
from fedkd.topics.model.settings import resolve_student
from fedkd.topics.word_queries import (
    empty_responses_error,
)


def upload_bytes(scenario: TopicScenario, vocab_size: int) -> int:
    """Return the size of one client's responses and of any masked sketch of its words."""
    statistics = scenario.plan.privacy.released_statistics
    sketch_bytes = 4 * math.prod(SKETCH.shape) if "topic_words" in statistics else 0
    return response_bytes(scenario, vocab_size) + sketch_bytes


def check_responses(scenario: TopicScenario, federation: FederatedData) -> None:
    """Raise :class:`FedkdError` if the responses would be empty or too large."""
    topics = scenario.topics
    privacy = scenario.plan.privacy
    min_df = topics.vocabulary.min_client_df
    if not any(release_word_counts(c.train.text, min_df=min_df) for c in federation.clients):
        raise empty_responses_error()
    if privacy.secure_aggregation:
        num_documents = sum(len(client.train) for client in federation.clients)
        NoiseShare(0.0, WEIGHT_PER_DOCUMENT).check_range(num_documents * WEIGHT_PER_DOCUMENT)


def check_student(scenario: TopicScenario) -> None:
    """Raise :class:`FedkdError` unless the methods and the student suit word queries."""
    word_query_students(scenario.method)
    student = resolve_student(scenario.topics)
    if student.inputs != "bow" and scenario.plan.data.transfer.is_sampled:
        check_lsa_corpus(student.encoder, ())
    count = num_pseudo_documents(scenario.plan)
    if count < student.num_topics:
        message = f"$key is $value, too few pseudo-documents for {student.num_topics} topics."
        raise DataError(message, key="data.transfer.max_samples", value=count, hint="Remove it.")


def describe_releases(scenario: TopicScenario) -> tuple[PlanItem, ...]:
    """Say what the clients send, and that it has no DP guarantee."""
    privacy = scenario.plan.privacy
    words = scenario.topics.vocabulary
    statistics = describe_statistics(privacy, secure=privacy.secure_aggregation)
    texts = [*scenario.plan.schedule((), ()).describe(), *statistics.values()]
    guarantee = (
        f"words in fewer than {words.min_client_df} of a client's documents are withheld; the "
        "responses have no DP guarantee"
    )
    return (*(("sends", text) for text in texts), ("privacy", guarantee))


def describe_students(scenario: TopicScenario) -> tuple[PlanItem, ...]:
    """Name each student and the control, with their training data."""
    model = resolve_student(scenario.topics).description
    public = "" if scenario.plan.data.transfer.is_sampled else " and the public documents"
    source = f"{model}, on {num_pseudo_documents(scenario.plan):,} pseudo-documents{public}"
    students = [(name, source) for name in word_query_students(scenario.method)]
    return (*students, (WORD_COUNT_CONTROL, "the same from word counts alone, as a control"))


def plan_without_source(scenario: TopicScenario) -> DryRun:
    """Describe a deployment whose server has no documents at all."""
    documents = "none on the server, so it cannot compute coherence, perplexity or accuracy"
    return DryRun(
        scenario=scenario,
        class_names=(DEFAULT_CLASS_NAME,),
        num_transfer=0,
        num_test=0,
        clients=(),
        data=(("documents", documents), ("clients", f"{scenario.clients.count}, with their own")),
        releases=describe_releases(scenario),
        students=describe_students(scenario),
        warnings=baseline_warnings(scenario.topics),
    )

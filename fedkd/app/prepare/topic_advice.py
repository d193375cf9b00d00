"""Say before training why topic distillation cannot help, or which clients will count little."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.topics.config import TopicsConfig
from fedkd.topics.word_queries import MIN_DOCUMENTS_PER_TOPIC

MIN_DOCUMENTS = 2 * MIN_DOCUMENTS_PER_TOPIC


def advise(topics: TopicsConfig, documents: Mapping[str, Sequence[str]]) -> Iterator[Notice]:
    """Yield warnings about a scenario's settings and about its clients' private documents.

    Args:
        topics: The scenario's ``[topics]`` table.
        documents: Space-separated tokens by client. Empty for a deployment.
    """
    if not topics.queries_words:
        if not topics.centralized:
            yield Notice(
                "With document queries, the student learns mostly from the public documents and "
                "little from private ones. Set `topics.queries = 'words'` to learn from those.",
                code="document_queries",
                shareable=True,
            )
        return
    if len(documents) == 1:
        text = "With one client, the student only imitates its teacher, and is no more accurate."
        yield Notice(text, code="single_teacher", shareable=True)
    # A document with a single distinct word says nothing about which words go together.
    small = [
        client
        for client, texts in documents.items()
        if sum(len(set(text.split())) > 1 for text in texts) < MIN_DOCUMENTS
    ]
    reason = f"fewer than {MIN_DOCUMENTS} documents with two distinct words, too few for topics"
    if small and len(small) == len(documents):
        text = f"Every client has {reason}. The student cannot beat the word-count control."
        yield Notice(text, code="no_topic_teachers", shareable=True)
    elif small:
        text = f"These clients have {reason}, and only add word counts: {format_truncated(small)}."
        yield Notice(text, code="small_topic_clients", shareable=True, clients=small)

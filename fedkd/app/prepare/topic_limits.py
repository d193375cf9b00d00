"""Bound what the steps of a topic scenario count toward each client's limits."""

from __future__ import annotations

import math
from collections.abc import Collection
from functools import partial

from fedkd.app.prepare.forecast.limits import Limits
from fedkd.app.prepare.topic_data import client_steps, resolve_teachers
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.federated_data import FederatedData
from fedkd.federation.protocol.word_counts import release_word_counts
from fedkd.federation.releases import WORD_ANSWERS
from fedkd.federation.releases.steps import Outputs
from fedkd.federation.releases.topic_statistics import SKETCH
from fedkd.federation.releases.topics import TopicOutputs, TopicSummary
from fedkd.federation.schedule import Step

_HEADER_BYTES = 1024  # per reply: the names, shapes and fingerprints of its arrays
_WORD_BYTES = 5  # besides its letters: a count and a separator


def client_limits(scenario: TopicScenario, data: FederatedData, vocab_size: int) -> list[Limits]:
    """Return the limits that each client needs, for a vocabulary of at most ``vocab_size``."""
    min_df = scenario.topics.vocabulary.min_client_df
    limits = []
    for index, teacher in enumerate(resolve_teachers(scenario.topics, data)):
        words = release_word_counts(data.clients[index].train.text, min_df=min_df)
        size = partial(step_bytes, scenario, vocab_size, teacher.num_topics, words)
        limits.append(Limits.of(client_steps(scenario, data, index), scenario.plan, size))
    return limits


def step_bytes(
    scenario: TopicScenario, vocab_size: int, num_topics: int, words: Collection[str], step: Step
) -> int:
    """Return the size of a step's arrays for a client with these topics and frequent words."""
    release = step.release
    if step.name == WORD_ANSWERS:
        size = response_bytes(scenario, vocab_size)
    elif not isinstance(release, Outputs):  # A masked sketch, or the counts of the words in it.
        size = 4 * math.prod(SKETCH.shape)
    elif isinstance(release.declared, TopicOutputs):
        outputs = TopicOutputs.of(vocab_size, num_topics, scenario.topics.upload.effective_top_k)
        size = outputs.payload_bytes(step.num_queries)
    elif isinstance(release.declared, TopicSummary):
        size = TopicSummary(vocab_size=vocab_size, num_topics=num_topics).payload_bytes(1)
    else:
        size = sum(len(word.encode()) + _WORD_BYTES for word in words)
    return size + _HEADER_BYTES * max(1, math.ceil(step.num_queries / scenario.run.chunk_size))


def response_bytes(scenario: TopicScenario, vocab_size: int) -> int:
    """Return the size of one client's responses, which have a value for each pair of words."""
    is_masked = scenario.plan.privacy.secure_aggregation
    return vocab_size**2 * (4 if is_masked else 8)

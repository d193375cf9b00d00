"""The peak memory and the model fits of a topic modeling run."""

from __future__ import annotations

from collections.abc import Sequence

from fedkd.app.forecast.peak import PeakMemory
from fedkd.app.forecast.sizes import CHARACTER_BYTES, Demand, dense
from fedkd.app.scenario.config import TopicScenario
from fedkd.topics.model.settings import resolve_student, resolve_teacher


def forecast_memory(scenario: TopicScenario, texts: Sequence[str], num_words: int) -> PeakMemory:
    """Forecast the peak from the corpus and its number of distinct words."""
    topics = scenario.topics
    num_words = min(num_words, topics.effective_vocabulary.max_size or num_words)
    num_bytes = CHARACTER_BYTES * sum(map(len, texts))
    corpus = Demand(f"{len(texts):,} documents", "data.max_samples", num_bytes)
    models = [("student", resolve_student(topics))]
    if scenario.run.backend != "remote":
        teacher = resolve_teacher(topics, topics.teacher.for_client(-1, ""))
        models += [("teacher", teacher)] * scenario.clients.count
    tasks = []
    for role, model in models:
        hidden = model.hidden_sizes or (num_words,)
        network = dense([num_words, *hidden, model.num_topics, num_words])
        name = "num_topics" if model.num_topics >= sum(hidden) else "hidden_sizes"
        cause = f"a topic model on {num_words:,} words"
        tasks.append([Demand(cause, f"topics.{role}.{name}", network.num_bytes)])
    return PeakMemory.of(scenario, [corpus], tasks)


def count_fits(scenario: TopicScenario) -> dict[str, int]:
    """Return the largest number of models that one seed trains, by their kind."""
    rounds = scenario.plan.rounds
    fits = {
        "teachers": rounds.count * rounds.num_sampled(scenario.clients.count),
        "students": rounds.count * len(scenario.method),
    }
    names = scenario.topics.effective_baselines
    if names and scenario.plan.trains_baselines and scenario.run.backend != "remote":
        fits["baselines"] = len(names) + ("centralized" in names)  # which has its own teacher
    return fits

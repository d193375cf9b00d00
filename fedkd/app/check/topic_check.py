"""Validate and summarize a topic modeling scenario without running it."""

from collections.abc import Iterator, Sequence

from fedkd.app.engines.placement import plan_placement
from fedkd.app.prepare.forecast.data_size import check_data_size
from fedkd.app.prepare.forecast.limits import describe_limits
from fedkd.app.prepare.topic_data import (
    CorpusSplit,
    TopicData,
    client_limits,
    prepare,
    split_corpus,
    topic_algorithm,
)
from fedkd.app.report.terminal.dry_run import DryRun, PlanItem, PlannedClient
from fedkd.app.scenario.config import TopicScenario
from fedkd.errors import add_seed_to_errors
from fedkd.federation.privacy.description import describe_secure_sums
from fedkd.topics.method import parse_topic_methods
from fedkd.topics.model.settings import student_settings, teacher_settings

SMALL_CORPUS = 1000  # Below this many documents, the partition of every seed is validated.


def preflight(scenario: TopicScenario, seeds: Sequence[int]) -> tuple[TopicData, tuple[str, ...]]:
    """Prepare the first of ``seeds``, check the others, and return the data with all warnings."""
    prepared = prepare(scenario, seeds[0])
    if sum(len(client.train) for client in prepared.federation.clients) < SMALL_CORPUS:
        for seed in seeds[1:]:
            with add_seed_to_errors(seed):
                prepare(scenario, seed)
    return prepared, prepared.federation.warnings


def dry_run(scenario: TopicScenario) -> DryRun:
    """Validate a topic scenario without training and describe the run for its first random seed."""
    if scenario.plan.has_client_data:
        prepared, _ = preflight(scenario, scenario.seeds)
        return _describe(scenario, prepared.split, prepared)
    check_data_size(scenario)
    plan = _describe(scenario, split_corpus(scenario, scenario.seeds[0]))
    for seed in scenario.seeds[1:]:
        with add_seed_to_errors(seed):
            _describe(scenario, split_corpus(scenario, seed))
    return plan


def _describe(
    scenario: TopicScenario, split: CorpusSplit, prepared: TopicData | None = None
) -> DryRun:
    """Describe one seed. Only a simulation has ``prepared`` clients."""
    topics = scenario.topics
    schedule = scenario.plan.schedule(split.class_names, split.public)
    sizes = f"{len(split.public):,} public, {len(split.test):,} labeled for testing"
    data = [("engine", f"{scenario.run.backend}: {plan_placement(scenario)}")]
    sent = schedule.describe(scenario.plan.privacy)
    releases: list[PlanItem] = [("step", notice) for notice in sent]
    releases.append(("privacy", "topic models have no differential privacy guarantee"))
    if scenario.plan.privacy.secure_aggregation:
        notices = describe_secure_sums(scenario.plan.privacy, scenario.clients.count)
        releases += [("secure sums", notice) for notice in notices]
    clients = []
    warnings = split.warnings
    if prepared is None:
        data.append(("documents", f"{sizes}; each of {scenario.clients.count} clients has its own"))
    else:
        federation = prepared.federation
        warnings = federation.warnings
        limits = client_limits(scenario, federation)
        for index, client in enumerate(federation.clients):
            teacher = ""
            if topic_algorithm(scenario).trains_networks:
                model = topics.teacher.for_client(index, client.name)
                teacher = teacher_settings(topics, model).description
            num_classes = len(split.class_names)
            size = limits[index].max_bytes
            clients.append(PlannedClient.of(client, num_classes, teacher=teacher, sent_bytes=size))
        data.append(("documents", f"{len(split.private):,} private, {sizes}"))
        data.append(("vocabulary", f"{len(prepared.vocabulary):,} words are shared"))
        data += [("text", note) for note in federation.text_loss]
        releases.append(("limits", describe_limits(limits)))
    return DryRun(
        scenario=scenario,
        class_names=split.class_names,
        num_transfer=len(split.public),
        num_test=len(split.test),
        clients=tuple(clients),
        data=tuple(data),
        releases=tuple(releases),
        students=tuple(_describe_students(scenario)),
        warnings=warnings,
    )


def _describe_students(scenario: TopicScenario) -> Iterator[PlanItem]:
    """Name each student, with its type and what it learns from."""
    topics = scenario.topics
    algorithm = topic_algorithm(scenario)
    if not algorithm.trains_networks:
        vectors = f"embeddings by {topics.encoder}" if topics.encoder else "TF-IDF vectors"
        for name in algorithm.row_names:
            yield name, f"{topics.num_topics} topics, from the documents' {vectors}"
        return
    for name, method in zip(
        algorithm.row_names, parse_topic_methods(scenario.method), strict=False
    ):
        targets = f"the teachers' soft labels at temperature {method.teacher_temperature:g}"
        if method.wasserstein_weight(scenario.clients.count):
            targets += ", and the teacher's posteriors"
        if method.control:
            targets = "uniform soft labels" if method.control == "uniform" else "their own words"
        yield name, f"{student_settings(topics).description}, on public documents with {targets}"

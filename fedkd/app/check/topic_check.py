"""Validate and summarize a topic modeling scenario without running it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from fedkd.app.check import word_query_check
from fedkd.app.engines.placement import plan_placement
from fedkd.app.prepare.forecast.data_size import check_data_size
from fedkd.app.prepare.forecast.limits import describe_limits
from fedkd.app.prepare.topic_advice import advise
from fedkd.app.prepare.topic_data import (
    CorpusSplit,
    baseline_warnings,
    build_policies,
    build_topic_federation,
    check_encoders,
    check_packages,
    corpus_class_names,
    read_corpus,
    resolve_teachers,
    split_corpus,
)
from fedkd.app.prepare.topic_limits import client_limits
from fedkd.app.report.terminal.dry_run import (
    DryRun,
    PlanItem,
    PlannedClient,
    describe_client_sampling,
)
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.federated_data import FederatedData
from fedkd.data.samples import Samples
from fedkd.errors import (
    DataError,
    FedkdError,
    Notice,
    QuorumError,
    ScenarioError,
    add_seed_to_errors,
)
from fedkd.federation.algorithm import Algorithm
from fedkd.federation.multi_round import count_rounds, count_sampled, sample_names
from fedkd.federation.protocol.word_counts import build_shared_vocabulary, release_word_counts
from fedkd.federation.releases.topics import TopicOutputs
from fedkd.results.formatting import format_bytes
from fedkd.topics.config import TopicsConfig, VocabularyConfig
from fedkd.topics.data.corpus import TopicCorpus
from fedkd.topics.method import TopicMethod, distinct_queries, parse_topic_methods
from fedkd.topics.model.settings import (
    TopicModelSettings,
    check_num_topics,
    resolve_student,
    resolve_teacher,
)

SMALL_CORPUS = 1000  # Below this many documents, the partition of every seed is validated.
_SENT_WEIGHT_BYTES = 2 * 4 / 3  # float16 in base64


def dry_run(scenario: TopicScenario) -> DryRun:
    """Validate a topic scenario without training and describe the run for its first random seed."""
    check_packages(scenario)
    if not scenario.data.has_source:
        return word_query_check.plan_without_source(scenario)
    topics = scenario.topics
    count = scenario.clients.count
    seed, *other_seeds = scenario.seeds
    methods = parse_topic_methods(scenario.method)
    queries = len(distinct_queries(methods))
    algorithm = scenario.plan.algorithm
    run = scenario.run
    engine = plan_placement(scenario)
    check_data_size(scenario)
    corpus, documents = _load_corpus(scenario, seed)
    clients: tuple[PlannedClient, ...] = ()
    vocab_size = len(corpus.vocabulary)
    if run.backend == "remote":
        teacher = resolve_teacher(topics, topics.teacher.for_client(-1, "")).description
        details: tuple[PlanItem, ...] = (
            ("clients", f"{count} with local documents; the rest of the public corpus is unused"),
            ("teachers", f"set in each client.toml; the scenario's default is {teacher}"),
        )
        warnings = (*corpus.warnings, *documents.warnings, *baseline_warnings(topics))
        warnings += tuple(advise(topics, {}))
    else:
        federation, teachers, vocab_size, warnings = _check_seed(scenario, corpus, seed)
        if len(corpus) < SMALL_CORPUS:
            for other_seed in other_seeds:
                with add_seed_to_errors(other_seed):
                    _check_seed(scenario, _load_corpus(scenario, other_seed)[0], other_seed)
        names = [client.name for client in federation.clients]
        size = count_sampled(algorithm, len(names))
        sampled = [sample_names(names, size, seed, i) for i in range(count_rounds(algorithm))]
        query_counts = [queries * sum(name in selected for selected in sampled) for name in names]
        clients = tuple(_plan_clients(scenario, vocab_size, federation, teachers, query_counts))
        details = (
            ("vocabulary", f"{vocab_size:,} words are shared"),
            *(("text", note) for note in federation.text_loss),
        )
    if topics.queries_words:
        releases = word_query_check.describe_releases(scenario)
        students = word_query_check.describe_students(scenario)
    else:
        schedule = scenario.plan.schedule(corpus_class_names(corpus), documents.public)
        releases = (
            *(("sends", notice) for notice in schedule.describe()),
            *_describe_rounds(algorithm, count, clients, topics, vocab_size),
            ("privacy", _describe_privacy(topics.vocabulary)),
        )
        students = tuple((method.key, _describe_targets(method)) for method in methods)
    if clients:
        limits = describe_limits(client_limits(scenario, federation, vocab_size))
        releases = (*releases, ("limits", limits))
    return DryRun(
        scenario=scenario,
        class_names=corpus_class_names(corpus),
        num_transfer=len(documents.public),
        num_test=len(documents.test),
        clients=clients,
        data=(
            ("engine", f"{run.backend}: {engine}"),
            (
                "documents",
                f"{len(corpus.texts):,} with {len(corpus.vocabulary):,} distinct words; "
                f"{len(documents.public):,} public, {len(documents.test):,} test",
            ),
            ("text", f"{corpus.dropped:.0%} of words dropped as stop, short, rare or common words"),
            *details,
        ),
        releases=releases,
        students=students,
        warnings=warnings,
    )


def _check_seed(
    scenario: TopicScenario, corpus: TopicCorpus, seed: int
) -> tuple[FederatedData, list[TopicModelSettings], int, tuple[str, ...]]:
    """Validate one random seed's data partition.

    Returns:
        The clients, their teachers' settings, the size of the shared vocabulary (an upper bound if
        it depends on DP noise), and any warnings.
    """
    topics = scenario.topics
    count = scenario.clients.count
    federation = check_encoders(topics, build_topic_federation(scenario, corpus, seed))
    policies = build_policies(scenario, federation)
    teachers = resolve_teachers(topics, federation)
    check_packages(scenario, teachers)
    words, warnings = _estimate_vocabulary(topics, federation)
    vocab_size = len(words)
    if scenario.plan.privacy.max_bytes:
        needed = client_limits(scenario, federation, vocab_size)
        for limits, policy in zip(needed, policies.values(), strict=True):
            limits.check(policy)
    if topics.queries_words:
        word_query_check.check_responses(scenario, federation)
        return federation, teachers, vocab_size, (*federation.warnings, *warnings)
    student = resolve_student(topics)
    _check_dataset(federation.transfer, student, words, "topics.student.num_topics", ScenarioError)
    test_texts = (text for client in federation.clients for text in client.test.text)
    if all(words.isdisjoint(text.split()) for text in test_texts):
        raise ScenarioError(
            "No test document contains a word from the shared vocabulary.",
            code="empty_test_documents",
            hint="Lower `topics.vocabulary.min_df` or use longer documents.",
        )
    excluded = _check_clients(federation, teachers, words, scenario.clients.quorum or count)
    return federation, teachers, vocab_size, (*federation.warnings, *excluded, *warnings)


def _load_corpus(scenario: TopicScenario, seed: int) -> tuple[TopicCorpus, CorpusSplit]:
    """Load and split the corpus, and check that it is large enough for the student."""
    corpus = read_corpus(scenario, seed)
    split = split_corpus(scenario, corpus, seed)
    topics = scenario.topics
    public = len(split.public)
    student = resolve_student(topics)
    sizes = {"words": len(corpus.vocabulary), "documents": len(corpus)}
    check_num_topics(student.num_topics, sizes, "topics.student.num_topics")
    size = topics.vocabulary.max_size
    if size is not None and size < student.num_topics:
        raise ScenarioError(
            f"$key must be at least the number of topics ({student.num_topics}), got $value.",
            key="topics.vocabulary.max_size",
            value=size,
        )
    if public < student.num_topics and not topics.queries_words:
        raise ScenarioError(
            f"There are only {public} public documents for {student.num_topics} student topics.",
            key="topics.public_fraction",
            value=topics.public_fraction,
            hint="Increase `topics.public_fraction` or `data.transfer.max_samples`, or use "
            "fewer topics.",
        )
    return corpus, split


def _plan_clients(
    scenario: TopicScenario,
    vocab_size: int,
    federation: FederatedData,
    teachers: list[TopicModelSettings],
    query_counts: Sequence[int],
) -> Iterator[PlannedClient]:
    """Yield each client's teacher, dataset sizes and estimated upload size for the run plan."""
    top_k = scenario.topics.upload.effective_top_k
    for client, teacher, queries in zip(federation.clients, teachers, query_counts, strict=True):
        release = TopicOutputs.of(vocab_size, teacher.num_topics, top_k)
        sent_bytes = queries * len(federation.transfer) * release.payload_bytes(1)
        if not scenario.plan.queries_transfer_set:
            sent_bytes = word_query_check.upload_bytes(scenario, vocab_size)
        yield PlannedClient.of(
            client,
            len(federation.class_names),
            teacher=teacher.description,
            sent_bytes=sent_bytes,
        )


def _describe_rounds(
    algorithm: Algorithm,
    count: int,
    clients: Sequence[PlannedClient],
    topics: TopicsConfig,
    vocab_size: int,
) -> Iterator[PlanItem]:
    num_rounds = count_rounds(algorithm)
    if num_rounds == 1:
        return
    student = resolve_student(topics)
    beta_bytes = math.ceil(_SENT_WEIGHT_BYTES * student.num_topics * vocab_size)
    total = sum(client.sent_bytes for client in clients)
    upload = f"; total upload of at most {format_bytes(total)}" if clients else ""
    yield (
        "rounds",
        f"{num_rounds} rounds with {describe_client_sampling(algorithm, count)}{upload}. "
        "Between rounds, teachers are initialized from the first student's topics (at most "
        f"{format_bytes(beta_bytes)} per client and round). Word counts are sent only once",
    )


def _check_clients(
    federation: FederatedData,
    teachers: list[TopicModelSettings],
    words: frozenset[str],
    quorum: int,
) -> list[str]:
    """Warn about clients with too little data, or raise ``QuorumError`` if too few remain."""
    errors = {}
    for client, teacher in zip(federation.clients, teachers, strict=True):
        try:
            _check_dataset(client.train, teacher, words, "topics.teacher.num_topics", DataError)
        except DataError as error:
            error.message = f"{client.name} would be excluded: {error.message}"
            error.hint = "Use fewer topics in `topics.teacher.override` or lower `clients.quorum`."
            errors[client.name] = error
    if len(federation.clients) - len(errors) < quorum:
        raise QuorumError.from_errors(errors.values())
    return [
        Notice(str(error), code="client_excluded", client=name) for name, error in errors.items()
    ]


def _estimate_vocabulary(
    topics: TopicsConfig, federation: FederatedData
) -> tuple[frozenset[str], tuple[str, ...]]:
    """Return the words of the shared vocabulary and any warnings, or raise if it is too small."""
    min_df = topics.vocabulary.min_client_df
    texts = {client.name: client.train.text for client in federation.clients}
    counts = {name: release_word_counts(docs, min_df=min_df) for name, docs in texts.items()}
    sizes = {name: len(docs) for name, docs in texts.items()}
    vocabulary, warnings = build_shared_vocabulary(counts, sizes, federation.transfer.text, topics)
    return frozenset(vocabulary.words), warnings


def _check_dataset(
    dataset: Samples,
    model: TopicModelSettings,
    vocabulary: frozenset[str],
    key: str,
    error_class: type[FedkdError],
) -> None:
    documents = [vocabulary.intersection(text.split()) for text in dataset.text]
    sizes = {
        "non-empty training documents": sum(map(bool, documents)),
        "distinct in-vocabulary words": len(frozenset().union(*documents)),
    }
    check_num_topics(model.num_topics, sizes, key, error_class)


def _describe_targets(method: TopicMethod) -> str:
    if not method.alpha:
        return "public documents only"
    kind = method.control or "the teachers'"
    targets = [f"{kind} soft labels at temperature {method.temperature:g}"]
    if method.latent_weight:
        targets.append("the teachers' latents")
    return " and ".join(targets) + (", as a control" if method.control else "")


def _describe_privacy(settings: VocabularyConfig) -> str:
    if settings.strategy == "public":
        return "clients send no word counts; predictions have no DP guarantee"
    threshold = settings.min_client_df
    frequent = f"words that occur in at least {threshold} documents"
    return f"clients release {frequent if threshold > 1 else 'all their words'}: no DP guarantee"

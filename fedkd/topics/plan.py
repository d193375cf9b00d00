"""What a scenario with topic models would do, without doing it."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import numpy as np

from fedkd.data.federation import Federation
from fedkd.data.samples import TextDataset, format_truncated
from fedkd.engines.placement import plan_placement
from fedkd.errors import (
    FedkdError,
    PolicyError,
    QuorumError,
    ScenarioError,
    expected,
    told_with_seed,
)
from fedkd.report.formatting import format_bytes
from fedkd.report.terminal.plan import Plan, PlanItem, PlannedClient, describe_client_sampling
from fedkd.scenario.config import Scenario
from fedkd.scenario.rounds import RoundsConfig
from fedkd.scenario.topics import TopicsConfig, VocabularyConfig
from fedkd.topics.data.corpus import TopicCorpus, check_topic_count
from fedkd.topics.method import TopicMethod, distinct_queries, parse_topic_methods
from fedkd.topics.model.settings import TopicModelSettings, student_settings, teacher_settings
from fedkd.topics.prepare import (
    baseline_warnings,
    build_policies,
    build_topic_federation,
    check_encoders,
    corpus_class_names,
    read_corpus,
    resolve_teachers,
    split_corpus,
)
from fedkd.topics.protocol.encoding import encode_beta
from fedkd.topics.protocol.release import ExpectedRelease
from fedkd.topics.protocol.vocabulary import (
    SINGLE_CLIENT_WORDS_WARNING,
    WordNoise,
    build_shared_vocabulary,
    document_frequencies,
    release_word_counts,
)

SMALL_CORPUS = 1000  # documents, below which another seed may leave too few to somebody
_MAX_NOISE = 10  # scales of Laplace noise, which one word in 40,000 exceeds


def plan(scenario: Scenario) -> Plan:
    """Load the first seed's documents and say what would happen; dealt unless on real machines.

    Raises a :class:`~fedkd.errors.FedkdError` for everything that can be known to be impossible.
    """
    topics, count = scenario.topics or TopicsConfig(), scenario.clients.count
    seed, *others = scenario.seeds
    methods = parse_topic_methods(scenario.method)
    queries, rounds = len(distinct_queries(methods)), scenario.rounds or RoundsConfig(count=1)
    run = scenario.run
    engine = plan_placement(run.backend, count, run.resources, workers=run.num_workers).description
    corpus = read_corpus(scenario, seed)
    documents = split_corpus(scenario, corpus, seed)
    _check_student(topics, corpus, len(documents.public))
    clients: tuple[PlannedClient, ...] = ()
    if run.backend == "remote":
        holders = _real_clients(count, topics)
        warnings = (*corpus.warnings, *documents.warnings, *baseline_warnings(topics))
    else:
        federation, teachers, warnings = _deal(scenario, corpus, seed)
        for other in others if len(corpus) < SMALL_CORPUS else ():
            with told_with_seed(other):
                same = read_corpus(scenario, other)
                _check_student(topics, same, len(split_corpus(scenario, same, other).public))
                _deal(scenario, same, other)
        names = [client.name for client in federation.clients]
        draws = [rounds.sample_clients(names, seed, number) for number in range(rounds.count)]
        times = [queries * sum(name in drawn for drawn in draws) for name in names]
        clients = tuple(_clients(topics, corpus, federation, teachers, times))
        holders = ()
    return Plan(
        scenario=scenario,
        class_names=corpus_class_names(corpus),
        num_transfer=len(documents.public),
        num_test=len(documents.test),
        clients=clients,
        data=(
            ("engine", f"{run.backend}: {engine}"),
            (
                "documents",
                f"{len(corpus.texts):,} with {len(corpus.vocabulary):,} words; "
                f"{len(documents.public):,} public, {len(documents.test):,} held out",
            ),
            *holders,
        ),
        releases=(
            ("sends", f"answers to {queries} question(s) about the public documents"),
            *_rounds(rounds, count, clients, topics, len(corpus.vocabulary)),
            ("privacy", _word_rule(topics.vocabulary)),
        ),
        students=tuple((method.key, _source(method)) for method in methods),
        warnings=warnings,
    )


def _deal(
    scenario: Scenario, corpus: TopicCorpus, seed: int
) -> tuple[Federation, list[TopicModelSettings], tuple[str, ...]]:
    """Return the clients of a seed, their models, and what is odd about them.

    Raises a :class:`~fedkd.errors.FedkdError` for what a run would be refused for.
    """
    topics, count = scenario.topics or TopicsConfig(), scenario.clients.count
    federation = build_topic_federation(scenario, corpus, seed)
    check_encoders(topics, federation)
    build_policies(scenario, federation)
    teachers = resolve_teachers(topics, federation)
    words, notes = _foresee_vocabulary(topics, federation, corpus)
    student = student_settings(topics.student, topics.encoder)
    remedy = "fewer topics.student.num_topics, or a larger topics.public_fraction"
    if told := _too_few(federation.transfer, student.num_topics, words, remedy):
        raise ScenarioError(told)
    held_out = (text for client in federation.clients for text in client.test.text)
    if all(words.isdisjoint(text.split()) for text in held_out):
        relation = "hold some that the clients agree on"
        remedy = "a smaller topics.vocabulary.min_df, or longer documents"
        raise ScenarioError(expected("words of held-out documents", [], relation, remedy))
    if topics.vocabulary.epsilon is None:  # else noise decides how many words there are
        _check_bytes(scenario, federation, teachers, len(words))
    left_out = _left_out(federation, teachers, words, scenario.clients.quorum or count)
    return federation, teachers, (*federation.warnings, *left_out, *notes)


def _check_bytes(
    scenario: Scenario, federation: Federation, teachers: list[TopicModelSettings], vocab_size: int
) -> None:
    """Refuse a limit below the bytes of a round's answers."""
    upload = (scenario.topics or TopicsConfig()).upload
    keep = None if upload.encoding == "dense" else upload.top_k
    questions = len(distinct_queries(parse_topic_methods(scenario.method)))
    limit = None if scenario.privacy is None else scenario.privacy.max_bytes
    row = max(ExpectedRelease("", "", vocab_size, t.num_topics, keep).row_bytes() for t in teachers)
    least = questions * len(federation.transfer) * row
    if limit is not None and limit < least:
        relation = f"be at least {least}, which answers about the public documents take"
        remedy = "a larger one, or fewer data.transfer.max_samples"
        raise PolicyError(expected("privacy.max_bytes", limit, relation, remedy))


def _check_student(topics: TopicsConfig, corpus: TopicCorpus, public: int) -> None:
    student = student_settings(topics.student, topics.encoder)
    check_topic_count(student.num_topics, corpus, "topics.student.num_topics")
    size = topics.vocabulary.max_size
    if size is not None and size < student.num_topics:
        relation = f"be at least num_topics={student.num_topics}"
        raise ScenarioError(expected("topics.vocabulary.max_size", size, relation, "fewer topics"))
    if public < student.num_topics:
        raise ScenarioError(
            expected(
                "public documents",
                public,
                f"be at least num_topics={student.num_topics}",
                "a larger topics.public_fraction, or fewer topics",
            )
        )


def _real_clients(count: int, topics: TopicsConfig) -> tuple[PlanItem, ...]:
    model = teacher_settings(topics.teacher, topics.encoder)
    return (
        (
            "clients",
            f"{count} clients with documents of their own; the rest of the source is nobody's",
        ),
        (
            "teachers",
            f"as each client.toml says; by the scenario {_model(model)}",
        ),
    )


def _clients(
    topics: TopicsConfig,
    corpus: TopicCorpus,
    federation: Federation,
    teachers: list[TopicModelSettings],
    times: Sequence[int],
) -> Iterator[PlannedClient]:
    """Yield each client's documents, model and the most bytes of its answers.

    ``times`` tells how many questions each client answers in all rounds.
    """
    keep = None if topics.upload.encoding == "dense" else topics.upload.top_k
    for client, teacher, queries in zip(federation.clients, teachers, times, strict=True):
        answer = ExpectedRelease("", "", len(corpus.vocabulary), teacher.num_topics, keep)
        counts = np.bincount(client.train.label, minlength=len(federation.class_names))
        yield PlannedClient(
            name=client.name,
            teacher=_model(teacher),
            num_samples=len(client.train),
            num_test=len(client.test),
            label_counts=tuple(counts.tolist()),
            sent_bytes=queries * len(federation.transfer) * answer.row_bytes(),
        )


def _rounds(
    rounds: RoundsConfig,
    count: int,
    clients: Sequence[PlannedClient],
    topics: TopicsConfig,
    vocab_size: int,
) -> Iterator[PlanItem]:
    """Say what several rounds come to."""
    if rounds.count == 1:
        return
    student = student_settings(topics.student, topics.encoder)
    digest = len(encode_beta(np.zeros((student.num_topics, vocab_size))))
    total = sum(client.sent_bytes for client in clients)
    price = f"; all clients' answers take at most {format_bytes(total)} together" if clients else ""
    yield (
        "rounds",
        f"that in each of {rounds.count} rounds, with {describe_client_sampling(rounds, count)}{price}. "
        "Between them the first student's topics come back as a digest, from which the teachers "
        f"start: at most {format_bytes(digest)} a client and round. Words are told once",
    )


def _left_out(
    federation: Federation, teachers: list[TopicModelSettings], words: frozenset[str], quorum: int
) -> list[str]:
    """Return why some clients could not take part; :class:`QuorumError` for too many of them."""
    remedy = "fewer topics for it in topics.teacher.override, or a smaller quorum"
    reasons = [
        f"{client.name} would be left out: {reason}"
        for client, teacher in zip(federation.clients, teachers, strict=True)
        if (reason := _too_few(client.train, teacher.num_topics, words, remedy))
    ]
    if len(federation.clients) - len(reasons) < quorum:
        raise QuorumError("\n".join(reasons))
    return reasons


def _foresee_vocabulary(
    topics: TopicsConfig, federation: Federation, corpus: TopicCorpus
) -> tuple[frozenset[str], tuple[str, ...]]:
    """Return the words that may be agreed on, and warnings, such as of clients that tell none.

    Raises what a run would for too few words. Where noise decides about them, that is a warning.
    """
    rule, least, lowest = topics.vocabulary, topics.vocabulary.min_client_df, math.inf
    most = max(len(client.train) for client in federation.clients)
    if rule.epsilon is not None and rule.strategy != "public":
        if rule.delta * most >= 1:
            relation = f"be below 1 / documents of a client, {most}"
            remedy = "delta = 1e-6"
            raise ScenarioError(expected("topics.vocabulary.delta", rule.delta, relation, remedy))
        noise = WordNoise(rule.epsilon, rule.delta, rule.max_words_per_doc)
        least = max(least, round(noise.threshold))
        lowest = least - _MAX_NOISE * rule.max_words_per_doc / rule.epsilon
    texts = {client.name: client.train.text for client in federation.clients}
    counts = {name: release_word_counts(own, min_df=least) for name, own in texts.items()}
    sizes = {name: len(own) for name, own in texts.items()}
    try:
        vocabulary, silent, lacking = build_shared_vocabulary(
            counts, sizes, federation.transfer.text, topics
        )
    except FedkdError as error:
        if not any(max(document_frequencies(own).values()) >= lowest for own in texts.values()):
            raise
        note = f"the run may end where the clients agree on words: {error}"
        return frozenset(corpus.vocabulary), (note,)
    notes = (f"{lacking:,} words {SINGLE_CLIENT_WORDS_WARNING}",) if lacking else ()
    words = vocabulary.words if lowest == math.inf else corpus.vocabulary
    if not silent:
        return frozenset(words), notes
    key = (
        "smaller topics.vocabulary.min_client_df"
        if rule.epsilon is None
        else "larger epsilon there"
    )
    note = (
        f"{format_truncated(silent)} would tell no word that is agreed on, for none is in {least} "
        f"documents there: the words are those of the others. Try a {key}"
    )
    return frozenset(words), (*notes, note)


def _too_few(
    dataset: TextDataset, num_topics: int, vocabulary: frozenset[str], hint: str
) -> str | None:
    """Return why a model could not learn so many topics of these documents, None where it could."""
    documents = [vocabulary.intersection(text.split()) for text in dataset.text]
    for name, count in (
        ("documents with words", sum(map(bool, documents))),
        ("words of its own", len(frozenset().union(*documents))),
    ):
        if count < num_topics:
            return expected(name, count, f"be at least num_topics={num_topics}", hint)
    return None


def _model(settings: TopicModelSettings) -> str:
    return f"{settings.inputs}, {settings.num_topics} topics"


def _source(method: TopicMethod) -> str:
    return f"answers to {method.query.name}" if method.alpha else "public documents alone"


def _word_rule(settings: VocabularyConfig) -> str:
    """Return when a word leaves a client, and what is guaranteed to whom."""
    if settings.strategy == "public":
        return "clients tell no words of theirs; nothing is guaranteed of what topics answer"
    least = f"{settings.min_client_df} of its documents"
    promise = "nothing is guaranteed"
    if settings.epsilon is not None:
        noise = WordNoise(settings.epsilon, settings.delta, settings.max_words_per_doc)
        least = (
            f"{max(noise.threshold, settings.min_client_df):.0f} of its documents, by noisy count"
        )
        promise = (
            f"epsilon {noise.epsilon:g} at delta {noise.delta:g} for one document and the words "
            "alone; nothing is guaranteed of what topics answer"
        )
    return f"a word leaves a client that is held by {least}: {promise}"

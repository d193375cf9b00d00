"""Laying out a simulated federation of topic models: public documents and the clients' own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float16Array, Float64Array, Int64Array
from fedkd._utils.files import (
    hash_files,
    list_files,
    read_arrays,
    write_array,
    write_arrays,
    write_rows,
)
from fedkd._utils.seeds import make_rng
from fedkd.data.federation import ClientDataset, Federation
from fedkd.data.partition import partition
from fedkd.data.samples import TextDataset, normalize_text
from fedkd.errors import DataError, PolicyError, ScenarioError, expected
from fedkd.models.determinism import single_thread
from fedkd.privacy.policy import (
    check_policy,
    check_requests,
    require_local_texts,
    scenario_error_paths,
    write_policy,
)
from fedkd.requests import RequestKind
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.topics import TopicsConfig, VocabularyConfig
from fedkd.topics.data.corpus import TopicCorpus, corpus_files, load_corpus
from fedkd.topics.method import distinct_queries, parse_topic_methods
from fedkd.topics.model.settings import (
    TopicModelSettings,
    embeddings_filename,
    student_settings,
    teacher_settings,
)
from fedkd.topics.model.text_encoder import check_encoder, embed_documents
from fedkd.topics.protocol.client_config import topic_client_config

TRUE_TOPICS_FILE = "true-topics.npz"
DEFAULT_CLASS_NAME = "document"
_ASKED: tuple[RequestKind, ...] = ("describe", "predict_transfer", "train")


def read_corpus(scenario: Scenario, seed: int) -> TopicCorpus:
    """Return the corpus of a scenario with topics; raises :class:`~fedkd.errors.DataError`."""
    source = scenario.data.source
    if not isinstance(source, str):
        raise ScenarioError(
            expected("data.source", source, "be one topic corpus", "source = 'generated:topics'")
        )
    topics, data = scenario.topics or TopicsConfig(), scenario.data
    return load_corpus(
        source,
        text=data.text_column,
        label=data.label_column,
        delimiter=data.delimiter,
        on_bad_rows=data.on_bad_rows,
        preprocessing=topics.preprocessing,
        seed=seed,
    )


def input_hashes(scenario: Scenario) -> dict[str, str]:
    """Return the sha256 of every file that a seed reads: corpus and text encoders."""
    topics = scenario.topics or TopicsConfig()
    models = (topics.student, topics.teacher, *topics.teacher.override)
    encoders = [topics.encoder, *(model.encoder for model in models)]
    files = list_files(encoder for encoder in encoders if encoder is not None)
    return hash_files(corpus_files(str(scenario.data.source)) | files)


@dataclass(frozen=True)
class CorpusSplit:
    """Numbers of a corpus's documents, each ascending: public, held out, and left private.

    ``warnings`` count the documents that are none of these, as a held-out one has their text.
    """

    public: Int64Array
    test: Int64Array
    private: Int64Array
    warnings: tuple[str, ...] = ()


def split_corpus(scenario: Scenario, corpus: TopicCorpus, seed: int) -> CorpusSplit:
    """Draw the public documents; the corpus's test documents are held out.

    Where the corpus has no test split, ``data.test_size`` of it is drawn. ``topics.public_fraction`` is a share
    of all documents. No model learns from a text that is held out; only with ``topics.centralized`` is
    every document both public and the one client's, and measures are in sample.
    """
    topics, count = scenario.topics or TopicsConfig(), len(corpus.texts)
    generator = make_rng(seed, "", 0, "public documents")
    held_out = np.flatnonzero(corpus.splits == "test")
    if not len(held_out):
        size = max(1, round(scenario.data.test_size * count))
        held_out = np.sort(generator.permutation(count)[:size])
    if topics.centralized:
        if scenario.clients.count != 1:
            raise ScenarioError(
                expected(
                    "clients.count",
                    scenario.clients.count,
                    "be 1 with topics.centralized",
                    "centralized = false",
                )
            )
        return CorpusSplit(np.arange(count), held_out, np.arange(count))
    unseen = np.setdiff1d(np.arange(count), held_out)
    held_out_texts = {normalize_text(corpus.texts[row]) for row in held_out}
    rest = np.array([r for r in unseen if normalize_text(corpus.texts[r]) not in held_out_texts])
    if len(rest) < 2:
        relation = " ".join(["be at least 2", *(f"({note})" for note in corpus.warnings)])
        raise DataError(
            expected(
                "documents that are not held out, nor repeat one that is",
                len(rest),
                relation,
                "more different documents, or a smaller topics.preprocessing.min_df",
            )
        )
    public_size = scenario.data.transfer.max_samples or round(topics.public_fraction * count)
    if public_size >= len(rest):
        key, value, remedy = (
            "topics.public_fraction",
            topics.public_fraction,
            f"public_fraction = {len(rest) / 2 / count:.2g}",
        )
        if scenario.data.transfer.max_samples:
            key, value, remedy = (
                "data.transfer.max_samples",
                public_size,
                f"max_samples = {len(rest) // 2}",
            )
        relation = (
            f"leave private documents: {public_size} would be public of {len(rest)} that are not "
            "held out, nor repeat one that is"
        )
        raise ScenarioError(expected(key, value, relation, remedy))
    public = np.sort(generator.permutation(rest)[:public_size])
    repeats = len(unseen) - len(rest)
    notes = (f"{repeats} documents have the text of a held-out one (left out)",) if repeats else ()
    return CorpusSplit(public, held_out, np.setdiff1d(rest, public), notes)


def build_topic_federation(scenario: Scenario, corpus: TopicCorpus, seed: int) -> Federation:
    """Choose the public documents and deal the private ones."""
    split, rows = split_corpus(scenario, corpus, seed), corpus_to_dataset(corpus)
    private, test = rows.select(split.private), rows.select(split.test)
    shares = partition(private, test, scenario.clients, seed)
    scenario.check_clients([share.name for share in shares])
    return Federation(
        class_names=corpus_class_names(corpus),
        values=None,
        coordinates=None,
        clients=tuple(
            ClientDataset(s.name, private.select(s.train), test.select(s.test)) for s in shares
        ),
        transfer=rows.select(split.public),
        warnings=(*corpus.warnings, *split.warnings),
    )


def corpus_class_names(corpus: TopicCorpus) -> tuple[str, ...]:
    """Return the names of the classes, one name where the corpus has none."""
    return corpus.class_names or (DEFAULT_CLASS_NAME,)


def corpus_to_dataset(corpus: TopicCorpus) -> TextDataset:
    """Return the documents as rows."""
    count = len(corpus.texts)
    labels = np.zeros(count, np.int64) if corpus.labels is None else corpus.labels
    return TextDataset(tuple(corpus.texts), np.maximum(labels, 0), ("",) * count)


def prepare(scenario: Scenario, seed: int, folder: RunDirectory) -> Federation:
    """Deal a seed's documents; write the clients' configurations, policies and embeddings.

    The corpus is embedded once for all seeds; each client finds the embeddings of its documents
    ready. Also writes what topics are measured by.
    """
    corpus = read_corpus(scenario, seed)
    federation = build_topic_federation(scenario, corpus, seed)
    topics, public = scenario.topics or TopicsConfig(), federation.transfer.text
    policies = build_policies(scenario, federation)
    teachers = resolve_teachers(topics, federation)
    encoders = {student_settings(topics.student, topics.encoder).encoder}
    encoders |= {teacher.encoder for teacher in teachers if teacher.inputs != "bow"}
    vectors = {
        encoder: _embed(corpus.texts, encoder, Path(scenario.run.output_dir) / "vectors", public)
        for encoder in sorted(encoders)
    }
    for index, (client, teacher) in enumerate(zip(federation.clients, teachers, strict=True)):
        home = folder.client(index)
        home.mkdir(parents=True, exist_ok=True)
        topic_client_config(topics, topics.teacher.for_client(index, client.name)).write(home)
        if client.name in policies:
            write_policy(home, policies[client.name])
        if teacher.inputs != "bow":
            for name, texts in (("private", client.train.text), ("own-test", client.test.text)):
                file = home / embeddings_filename(name, teacher.encoder)
                _write_vectors(file, vectors[teacher.encoder], texts)
    test = [text for client in federation.clients for text in client.test.text]
    for encoder, embeddings in vectors.items():
        _write_vectors(folder.public / embeddings_filename("transfer", encoder), embeddings, public)
        _write_vectors(folder.public / embeddings_filename("test", encoder), embeddings, test)
    write_evaluation_data(folder, corpus.texts, corpus.vocabulary, corpus.topics)
    return federation


def build_policies(scenario: Scenario, federation: Federation) -> dict[str, PrivacyPolicy]:
    """Return each client's policy by the scenario's ``[privacy]``.

    Raises :class:`~fedkd.errors.PolicyError` for a policy that cannot hold for a client's documents.
    """
    if scenario.privacy is None:
        return {}
    policies, asked = {}, dict.fromkeys(_ASKED, "every scenario")
    rounds = 1 if scenario.rounds is None else scenario.rounds.count
    if rounds > 1:
        asked["codistill"] = "[rounds]"
    delivered = scenario.data.transfer.delivery == "server"
    if delivered:
        asked["send_public_data"] = "data.transfer.delivery = 'server'"
    questions = len(distinct_queries(parse_topic_methods(scenario.method)))
    for index, client in enumerate(federation.clients):
        policies[client.name] = scenario.privacy.for_client(index, client.name)
        with scenario_error_paths(scenario.privacy, index, client.name):
            check_policy(policies[client.name], len(client.train))
            check_requests(policies[client.name], asked)
            require_local_texts(policies[client.name], delivered=delivered)
            _check_words(policies[client.name], (scenario.topics or TopicsConfig()).vocabulary)
            _check_rows(policies[client.name], questions * len(federation.transfer), rounds)
    return policies


def _check_rows(policy: PrivacyPolicy, asked: int, num_rounds: int) -> None:
    """Refuse a limit below the rows that are ``asked`` about in each round, and told in summary."""
    least = 2 * asked * (1 if policy.allow_codistillation is False else num_rounds)
    if policy.max_queries is not None and policy.max_queries < least:
        relation = f"be at least {least}, which answers about the public documents take"
        remedy = "a larger one, or fewer data.transfer.max_samples"
        raise PolicyError(expected("privacy.max_queries", policy.max_queries, relation, remedy))


def _check_words(policy: PrivacyPolicy, vocabulary: VocabularyConfig) -> None:
    """Refuse word counts without the guarantee that the policy asks for, or beyond its budget."""
    if policy.vocabulary_epsilon is None or vocabulary.strategy == "public":
        return
    if vocabulary.epsilon is None:
        relation = f"be given under privacy.vocabulary_epsilon={policy.vocabulary_epsilon:g}"
        remedy = f"epsilon = {policy.vocabulary_epsilon:g}"
        raise PolicyError(expected("topics.vocabulary.epsilon", None, relation, remedy))
    for key, cap, spent in (
        ("privacy.vocabulary_epsilon", policy.vocabulary_epsilon, vocabulary.epsilon),
        ("privacy.delta", policy.delta, vocabulary.delta),
    ):
        if spent > cap:
            relation = f"be at least {spent:g}, which topics.vocabulary spends"
            remedy = "a larger one, or less there"
            raise PolicyError(expected(key, cap, relation, remedy))


def check_encoders(topics: TopicsConfig, federation: Federation) -> None:
    """Raise :class:`~fedkd.errors.ModelError` for a text encoder that could not be loaded."""
    student = student_settings(topics.student, topics.encoder)
    teachers = (t for t in resolve_teachers(topics, federation) if t.inputs != "bow")
    for encoder in dict.fromkeys(model.encoder for model in (student, *teachers)):
        check_encoder(encoder, federation.transfer.text)


def baseline_warnings(topics: TopicsConfig) -> tuple[str, ...]:
    """Return the warning that companions are left out, where the scenario asks for some."""
    if not topics.baselines:
        return ()
    names = ", ".join(topics.baselines)
    return (f"companions ({names}) need pooled private documents: none on real machines",)


def write_evaluation_data(
    folder: RunDirectory,
    reference: Sequence[str],
    vocabulary: Sequence[str],
    topics: Float64Array | None,
) -> None:
    """Write what topics are measured by.

    Args:
        folder: the run folder.
        reference: documents in which the co-occurrence of words is counted.
        vocabulary: words of the corpus.
        topics: the true topic-word distributions (topics, words) of a generated corpus, else None.
    """
    write_rows(folder.root / "reference.jsonl", {"text": reference})
    if topics is not None:
        arrays = {"topics": topics, "words": np.array(vocabulary)}
        write_arrays(folder.root / TRUE_TOPICS_FILE, arrays)


def load_true_topics(folder: RunDirectory, words: tuple[str, ...]) -> Float64Array | None:
    """Return the generator's topics on these words, rows summing to one, where there are any."""
    file = folder.root / TRUE_TOPICS_FILE
    if not file.is_file():
        return None
    arrays = read_arrays(file)
    column_of = {word: column for column, word in enumerate(arrays["words"].tolist())}
    topics = np.zeros((len(arrays["topics"]), len(words)))
    for column, word in enumerate(words):
        if word in column_of:
            topics[:, column] = arrays["topics"][:, column_of[word]]
    distributions: Float64Array = topics / topics.sum(axis=1, keepdims=True)
    return distributions


def resolve_teachers(topics: TopicsConfig, federation: Federation) -> list[TopicModelSettings]:
    """Return each client's model by the scenario, its overrides laid over."""
    return [
        teacher_settings(topics.teacher.for_client(index, client.name), topics.encoder)
        for index, client in enumerate(federation.clients)
    ]


def _embed(
    texts: Sequence[str], encoder: str, cache_dir: Path, public: Sequence[str]
) -> dict[str, Float16Array]:
    """Return the embedding of each text, by the text."""
    with single_thread():
        vectors = embed_documents(texts, encoder, cache_dir, fit_texts=public)
    return dict(zip(texts, vectors, strict=True))


def _write_vectors(file: Path, vectors: Mapping[str, Float16Array], texts: Sequence[str]) -> None:
    if texts:
        write_array(file, np.stack([vectors[text] for text in texts]))

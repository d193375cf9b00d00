"""Split a corpus and prepare the client directories of a topic modeling simulation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float16Array, Int64Array
from fedkd._utils.files import (
    hash_files,
    write_array,
    write_rows,
)
from fedkd._utils.imports import require
from fedkd._utils.seeds import make_rng
from fedkd.app.prepare.forecast.data_size import check_data_size
from fedkd.app.prepare.forecast.limits import Limits
from fedkd.app.prepare.topic_advice import advise
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.federated_data import ClientDataset, FederatedData, source_names
from fedkd.data.partition import partition
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.errors import DataError, Notice, ScenarioError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import (
    check_policy,
    scenario_error_paths,
    write_policy,
)
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.schedule import Admission, Schedule
from fedkd.federation.topics.topic_client_config import topic_client_config
from fedkd.models.determinism import single_thread
from fedkd.models.hf.hub import local_model_files
from fedkd.models.spec import ModelSpec
from fedkd.students.topics.topic_scores import REFERENCE_FILE
from fedkd.text import normalize_text
from fedkd.topics.config import TopicsConfig
from fedkd.topics.data.corpus import TopicCorpus, corpus_files, load_corpus
from fedkd.topics.model.factory import check_topic_packages
from fedkd.topics.model.settings import (
    TopicModelSettings,
    embeddings_filename,
    resolve_student,
    resolve_teacher,
)
from fedkd.topics.model.text_encoder import check_encoder, embed_documents, parse_lsa_dim

DEFAULT_CLASS_NAME = "document"


def read_corpus(scenario: TopicScenario, seed: int) -> TopicCorpus:
    """Load the corpus of a topic modeling scenario."""
    topics = scenario.topics
    data = scenario.data
    return load_corpus(
        data.source,
        text=data.text_column,
        label=data.label_column if data.labeled else None,
        delimiter=data.delimiter,
        on_bad_rows=data.on_bad_rows,
        preprocessing=topics.preprocessing,
        seed=seed,
    )


def input_hashes(scenario: TopicScenario) -> dict[str, str]:
    """Return the SHA-256 hash of every corpus and text encoder file."""
    topics = scenario.topics
    models = (topics.student, topics.teacher, *topics.teacher.override)
    encoders = [topics.encoder, *(model.encoder for model in models)]
    files = local_model_files(encoders)
    return hash_files(corpus_files(scenario.data.source) | files, scenario.run.input_dir)


@dataclass(frozen=True)
class CorpusSplit:
    """Sorted indices of the public, test and private documents, with deduplication warnings."""

    public: Int64Array
    test: Int64Array
    private: Int64Array
    warnings: tuple[str, ...] = ()


def split_corpus(scenario: TopicScenario, corpus: TopicCorpus, seed: int) -> CorpusSplit:
    """Split a corpus into public, test and private documents.

    If a source has no test split, ``data.test_size`` of it is sampled. ``topics.public_fraction``
    is relative to the whole corpus, and a synthetic transfer set needs no public documents.
    Duplicates of test documents are dropped to prevent leakage.
    With ``topics.centralized``, all documents are public and private, so metrics are in-sample.

    Raises:
        DataError: If fewer than two training documents remain.
        ScenarioError: If none would be private, or a centralized run has several clients.
    """
    topics = scenario.topics
    count = len(corpus.texts)
    generator = make_rng(seed, "", 0, "public documents")
    transfer = scenario.plan.data.transfer
    if not scenario.data.has_test_set:  # Only in a deployment.
        is_all_public = not (scenario.data.labeled or topics.public_fraction or transfer.is_sampled)
        limit = transfer.max_samples if is_all_public else _num_public(scenario, count)
        public = np.sort(generator.permutation(count)[:limit])
        return CorpusSplit(public, public[:0], public[:0])
    test = _test_indices(corpus, scenario.data.test_size, generator)
    if topics.centralized:
        if scenario.clients.count != 1:
            raise ScenarioError(
                "$key must be 1 when `topics.centralized` is true, got $value.",
                key="clients.count",
                value=scenario.clients.count,
            )
        return CorpusSplit(np.arange(count), test, np.arange(count))
    non_test = np.setdiff1d(np.arange(count), test)
    test_texts = {normalize_text(corpus.texts[i]) for i in test}
    train = np.array([j for j in non_test if normalize_text(corpus.texts[j]) not in test_texts])
    if len(train) < 2:
        message = "Fewer than 2 documents remain after removing the test set and its duplicates."
        raise DataError(
            " ".join([message, *corpus.warnings]),
            code="too_few_documents",
            hint="Add more distinct documents or lower `topics.preprocessing.min_df`.",
        )
    public_size = _num_public(scenario, count)
    if public_size >= len(train):
        max_samples = transfer.max_samples
        raise ScenarioError(
            f"$key is $value, so all {len(train)} training documents would be public.",
            key="data.transfer.max_samples" if max_samples else "topics.public_fraction",
            value=max_samples or topics.public_fraction,
            hint="Lower it so that the clients have private documents.",
        )
    public = np.sort(generator.permutation(train)[:public_size])
    duplicates = len(non_test) - len(train)
    warning = Notice(
        f"Dropped {duplicates} duplicate(s) of test documents.",
        code="test_duplicates",
        shareable=True,
        count=duplicates,
    )
    return CorpusSplit(public, test, np.setdiff1d(train, public), (warning,) if duplicates else ())


def _num_public(scenario: TopicScenario, num_documents: int) -> int:
    """Return the number of a corpus's documents that the user has declared public.

    Raises:
        ScenarioError: If the run needs public documents, and the scenario does not say how many.
    """
    transfer = scenario.plan.data.transfer
    fraction = scenario.topics.public_fraction
    if transfer.is_sampled:
        return 0
    if fraction is None:
        # On its own, `max_samples` may have been meant as a number of pseudo-documents.
        is_chosen = any(choice.key == "data.transfer.from" for choice in scenario.plan.choices)
        if transfer.max_samples and not is_chosen:
            return transfer.max_samples
        raise ScenarioError(
            "This run needs public documents, so $key must say how many may become public.",
            key="topics.public_fraction",
            code="missing_key",
            hint="Set it, for example to 0.4, or set `data.transfer = { from = 'train', "
            "max_samples = N }`. Word queries with `data.transfer.from = 'synthetic'` need none.",
        )
    num_declared = round(fraction * num_documents)
    if transfer.max_samples and transfer.max_samples > num_declared:
        raise ScenarioError(
            f"$key is $value, but `topics.public_fraction` makes only {num_declared} public.",
            key="data.transfer.max_samples",
            value=transfer.max_samples,
            hint="Remove one of the two.",
        )
    return transfer.max_samples or num_declared


def _test_indices(
    corpus: TopicCorpus, test_size: float, generator: np.random.Generator
) -> Int64Array:
    """Return the sorted indices of each source's test split, or of a sample if it has none."""
    sources = np.array(corpus.sources or [""] * len(corpus))
    is_test = corpus.splits == "test"
    for name in np.unique(sources):
        indices = np.flatnonzero(sources == name)
        if not is_test[indices].any():
            size = max(1, round(test_size * len(indices)))
            is_test[generator.permutation(indices)[:size]] = True
    return np.flatnonzero(is_test)


def build_topic_federation(
    scenario: TopicScenario, corpus: TopicCorpus, seed: int
) -> FederatedData:
    """Sample the public documents and partition the remaining ones across clients.

    Raises:
        ScenarioError: If the partition is by source, but the corpus has no sources.
    """
    split = split_corpus(scenario, corpus, seed)
    dataset = corpus_to_dataset(corpus)
    clients = scenario.plan.clients
    warnings = [*corpus.warnings, *split.warnings]
    if clients.partition.by == "source":
        if not corpus.sources:
            message = "$key = $value needs a list of raw text files in `data.source`."
            hint = "Split a preprocessed corpus with `by = 'dirichlet'`."
            raise ScenarioError(message, key="clients.partition.by", value="source", hint=hint)
        dataset = replace(dataset, domain=corpus.sources)
        names = source_names(scenario.plan.data, dataset.select(split.private))
        clients = clients.model_copy(update={"names": names})
        if count := len(split.public):
            message = f"{count} documents from the clients' files are treated as public."
            warnings.append(
                Notice(message, code="public_from_client_files", shareable=True, count=count)
            )
    private = dataset.select(split.private)
    test = dataset.select(split.test)
    shards = partition(private, test, clients, seed)
    scenario.check_clients([shard.name for shard in shards])
    datasets = [ClientDataset(s.name, private.select(s.train), test.select(s.test)) for s in shards]
    texts = {client.name: client.train.text for client in datasets}
    warnings += advise(scenario.topics, texts)
    return FederatedData(
        class_names=corpus_class_names(corpus),
        values=None,
        coordinates=None,
        clients=tuple(datasets),
        transfer=dataset.select(split.public),
        warnings=tuple(warnings),
    )


def corpus_class_names(corpus: TopicCorpus) -> tuple[str, ...]:
    """Return the class names, or a single placeholder for an unlabeled corpus."""
    return corpus.class_names or (DEFAULT_CLASS_NAME,)


def corpus_to_dataset(corpus: TopicCorpus) -> Samples:
    """Convert a corpus to a dataset, assigning unlabeled documents to class 0."""
    count = len(corpus.texts)
    labels = np.zeros(count, np.int64) if corpus.labels is None else corpus.labels
    return Samples.of(Texts(corpus.texts), np.maximum(labels, 0))


def prepare(scenario: TopicScenario, seed: int, folder: RunDirectory) -> FederatedData:
    """Partition the corpus and write client configs, policies, embeddings and evaluation data."""
    check_data_size(scenario)
    corpus = read_corpus(scenario, seed)
    federation = build_topic_federation(scenario, corpus, seed)
    topics = scenario.topics
    public = federation.transfer.text
    policies = build_policies(scenario, federation)
    teachers = resolve_teachers(topics, federation)
    check_packages(scenario, teachers)
    federation = check_encoders(topics, federation)
    encoders = used_encoders(topics, federation)
    vectors = {
        encoder: _embed(corpus.texts, encoder, folder.cache.root, public)
        for encoder in sorted(encoders)
    }
    for index, (client, teacher) in enumerate(zip(federation.clients, teachers, strict=True)):
        client_dir = folder.client(index)
        client_dir.mkdir(parents=True, exist_ok=True)
        topic_client_config(topics, topics.teacher.for_client(index, client.name)).write(client_dir)
        write_policy(client_dir, policies[client.name])
        if teacher.inputs != "bow":
            for name, texts in (("private", client.train.text), ("own-test", client.test.text)):
                file = client_dir / embeddings_filename(name, teacher.encoder)
                _write_vectors(file, vectors[teacher.encoder], texts)
    test = [text for client in federation.clients for text in client.test.text]
    for encoder, embeddings in vectors.items():
        _write_vectors(folder.public / embeddings_filename("transfer", encoder), embeddings, public)
        _write_vectors(folder.public / embeddings_filename("test", encoder), embeddings, test)
    write_rows(folder.root / REFERENCE_FILE, {"text": corpus.texts})
    return federation


def client_steps(scenario: TopicScenario, federation: FederatedData, index: int) -> Schedule:
    """Return the steps that a client takes. Raise ``PolicyError`` if the run needs others."""
    plan = scenario.plan
    policy = plan.privacy.for_client(index, federation.clients[index].name)
    schedule = plan.full_schedule(policy, federation.class_names, federation.transfer)
    secure = plan.privacy.secure_aggregation
    admission = Admission(policy, ModelSpec(), deployed=False, secure=secure)
    schedule.check_required(admission)
    return schedule.admitted(admission)


def build_policies(scenario: TopicScenario, federation: FederatedData) -> dict[str, PrivacyPolicy]:
    """Resolve each client's privacy policy and check that it permits the run."""
    plan = scenario.plan
    policies = {}
    for index, client in enumerate(federation.clients):
        policy = policies[client.name] = plan.privacy.for_client(index, client.name)
        with scenario_error_paths(plan.privacy, index, client.name):
            check_policy(policy, len(client.train))
            steps = client_steps(scenario, federation, index)
            Limits(steps.num_queries, 0).check(policy)  # The bytes depend on the vocabulary.
    return policies


def check_packages(scenario: TopicScenario, teachers: Sequence[TopicModelSettings] = ()) -> None:
    """Raise :class:`ModelError` if the student, a teacher or a baseline needs a missing extra."""
    for model in (resolve_student(scenario.topics), *teachers):
        check_topic_packages(model)
    trains_baselines = scenario.run.has_baselines and scenario.run.backend != "remote"
    if trains_baselines and "lda" in scenario.topics.effective_baselines:
        require("tomotopy")


def check_encoders(topics: TopicsConfig, federation: FederatedData) -> FederatedData:
    """Check the text encoders of the student and all teachers, and record their text loss."""
    names = used_encoders(topics, federation)
    texts = federation.transfer.text
    for name in names:
        check_lsa_corpus(name, texts)
    texts = texts or federation.clients[0].train.text
    notices = [notice for name in names for notice in check_encoder(name, texts)]
    if not names and topics.encoder != TopicsConfig().encoder:
        text = "No model uses `topics.encoder`. Set `inputs` to 'combined' or 'zero-shot' for that."
        notices.append(Notice(text, code="unused_encoder", shareable=True))
    return federation.with_coverage(notices)


def used_encoders(topics: TopicsConfig, federation: FederatedData) -> list[str]:
    """Return the distinct text encoders that the student and the teachers need."""
    models = (resolve_student(topics), *resolve_teachers(topics, federation))
    return list(dict.fromkeys(model.encoder for model in models if model.inputs != "bow"))


def check_lsa_corpus(encoder: str, public: Sequence[str]) -> None:
    """Raise :class:`ScenarioError` if an encoder is LSA and there is nothing to fit it on."""
    if parse_lsa_dim(encoder) is not None and not public:
        raise ScenarioError(
            "$key is $value, which is fitted on public documents, but there are none.",
            key="topics.encoder",
            value=encoder,
            hint="Use a sentence encoder or `inputs = 'bow'`, or set `topics.public_fraction`.",
        )


def baseline_warnings(topics: TopicsConfig) -> tuple[str, ...]:
    """Return a warning that a deployment skips baselines, if the scenario lists any."""
    if not topics.baselines:
        return ()
    names = ", ".join(topics.baselines)
    message = f"Baselines ({names}) need pooled private data and are skipped in a deployment."
    return (Notice(message, code="baselines_skipped", shareable=True),)


def resolve_teachers(topics: TopicsConfig, federation: FederatedData) -> list[TopicModelSettings]:
    """Return each client's topic model settings with overrides applied."""
    return [
        resolve_teacher(topics, topics.teacher.for_client(index, client.name))
        for index, client in enumerate(federation.clients)
    ]


def _embed(
    texts: Sequence[str], encoder: str, cache_dir: Path, public: Sequence[str]
) -> dict[str, Float16Array]:
    with single_thread():
        vectors = embed_documents(texts, encoder, cache_dir, fit_inputs=public)
    return dict(zip(texts, vectors, strict=True))


def _write_vectors(file: Path, vectors: Mapping[str, Float16Array], texts: Sequence[str]) -> None:
    if texts:
        write_array(file, np.stack([vectors[text] for text in texts]))

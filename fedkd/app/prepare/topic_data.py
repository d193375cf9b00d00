"""Split a corpus, validate it, and prepare the client directories of a topic simulation."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, cast

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.json_lines import write_rows
from fedkd._utils.seeds import make_rng
from fedkd.algorithms import TopicAlgorithm
from fedkd.app.prepare.forecast.client_policies import check_masked_sums
from fedkd.app.prepare.forecast.data_size import check_data_size
from fedkd.app.prepare.forecast.limits import Limits
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.config import BaseReaderConfig
from fedkd.data.samples import Samples, format_truncated
from fedkd.data.split.federated_data import ClientDataset, FederatedData, source_names
from fedkd.data.split.partition import partition
from fedkd.data.types import concat_inputs
from fedkd.data.types.text import Texts
from fedkd.errors import DataError, Notice, PolicyError, Refusals, ScenarioError, rescope_error_key
from fedkd.federation.admission import Admission
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import check_policy, scenario_error_paths, write_policy
from fedkd.federation.releases.steps import Predictions, Sums
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.schedule import Schedule
from fedkd.federation.step import Step
from fedkd.models.coverage.text_loss import measure_text_loss
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.spec import ModelSpec
from fedkd.students.topic_scores import REFERENCE_FILE
from fedkd.text import word_threshold
from fedkd.topics.clusters import MIN_GROUP_SIZE
from fedkd.topics.config import TopicModelConfig, TopicsConfig, encoder_names
from fedkd.topics.data.corpus import load_corpus
from fedkd.topics.data.documents import TopicCorpus
from fedkd.topics.data.vocabulary import (
    Vocabulary,
    check_languages,
    check_overlap,
    check_withheld_words,
    select_vocabulary,
)
from fedkd.topics.data.words import Documents, check_boilerplate, raw_texts
from fedkd.topics.encoder import check_summable
from fedkd.topics.method import parse_topic_methods
from fedkd.topics.model.settings import teacher_settings

DEFAULT_CLASS_NAME = "document"
_HEADER_BYTES = 1024  # per reply: the names, shapes and fingerprints of its arrays
_TOO_MANY_TOPICS = "Use fewer topics or more documents."


def topic_algorithm(scenario: TopicScenario) -> TopicAlgorithm:
    """Return the algorithm of an experiment. The plan's layer cannot name that class."""
    return cast(TopicAlgorithm, scenario.plan.algorithm)


@dataclass(frozen=True)
class CorpusSplit:
    """The documents of a topic scenario by their role.

    Attributes:
        public: The documents that the server and all clients have.
        private: The documents to divide among simulated clients.
        test: Labeled documents that no model is trained on. An unlabeled corpus has none.
        class_names: The classes, or a single placeholder for an unlabeled corpus.
        warnings: Warnings from reading and splitting the corpus.
    """

    public: Samples
    private: Samples
    test: Samples
    class_names: tuple[str, ...]
    warnings: tuple[str, ...]


def write_reference(
    folder: RunDirectory, topics: TopicsConfig, public: Samples, others: Sequence[Samples]
) -> None:
    """Store the words of all documents, on which the server computes coherence.

    Args:
        folder: Run directory of one seed.
        topics: The scenario's ``[topics]`` table.
        public: The public documents.
        others: The test documents and, in a simulation, those of each client.
    """
    parts = [Documents.read(public.inputs, topics.preprocessing)]
    if not topics.centralized:
        parts += [Documents.read(part.inputs, topics.preprocessing, part.group) for part in others]
    texts = list(map(" ".join, Documents.concat(parts).words))
    write_rows(folder.root / REFERENCE_FILE, {"text": texts})


def split_corpus(scenario: TopicScenario, seed: int) -> CorpusSplit:
    """Load a scenario's documents, and split them into public, private and test documents.

    If a labeled source has no test split, ``data.test_size`` of it is sampled. Duplicates of test
    documents are dropped to prevent leakage. With ``topics.centralized``, all documents are public
    and private, so metrics are in-sample.

    Raises:
        DataError: If a source cannot be read.
        ScenarioError: If the public documents are too few or too many.
    """
    topics = scenario.topics
    data = scenario.plan.data
    corpus = TopicCorpus(Samples.of(Texts(), []), (), np.zeros(0, bool))
    if data.has_source:
        corpus = load_corpus(data.source, data, topics, seed)
    # A partition needs a class for every document.
    samples = corpus.samples.with_columns(label=np.maximum(corpus.samples.label, 0))
    generator = make_rng(seed, "", 0, "public documents")
    test = _test_indices(corpus, data.test_size, generator)
    warnings = list(corpus.warnings)
    keys = samples.inputs.duplicate_keys()
    test_keys = {keys[index] for index in test}
    train = np.flatnonzero([topics.centralized or key not in test_keys for key in keys])
    if (count := len(samples) - len(test) - len(train)) > 0:
        text = f"Dropped {count} duplicate(s) of test documents."
        warnings.append(Notice(text, code="test_duplicates", shareable=True, count=count))
    chosen = np.sort(
        generator.permutation(train)[: _num_public(scenario, len(samples), len(train))]
    )
    public = samples.select(chosen)
    if data.transfer.source:
        columns = data.model_dump(include={"text_column", "delimiter", "on_bad_rows"})
        with rescope_error_key("data.source", "data.transfer.source"):
            other = load_corpus(
                data.transfer.source, BaseReaderConfig(**columns), topics, seed, is_public=True
            )
        kept = np.sort(generator.permutation(len(other.samples))[: data.transfer.max_samples])
        public = Samples.of(other.samples.inputs[kept])
        warnings += other.warnings
    if topic_algorithm(scenario).needs_queries and len(public) < topics.num_topics:
        raise ScenarioError(
            f"$key is $value, so distillation needs at least {topics.num_topics} public documents, "
            f"but there are only {len(public)}.",
            key="topics.student.num_topics",
            value=topics.num_topics,
            hint=_TOO_MANY_TOPICS,
        )
    private = train if topics.centralized else np.setdiff1d(train, chosen)
    names = corpus.class_names or (DEFAULT_CLASS_NAME,)
    return CorpusSplit(public, samples.select(private), samples.select(test), names, (*warnings,))


def _num_public(scenario: TopicScenario, num_documents: int, num_train: int) -> int:
    """Return how many documents of ``data.source`` the user has declared public."""
    transfer = scenario.plan.data.transfer
    fraction = scenario.topics.public_fraction
    if scenario.topics.centralized:
        return num_train
    if transfer.source or not (fraction or transfer.from_):
        return 0
    count = round(fraction * num_documents) if fraction else transfer.max_samples or 0
    if count >= num_train and scenario.plan.has_client_data:
        raise ScenarioError(
            f"$key is $value, so all {num_train} training documents would be public.",
            key="topics.public_fraction" if fraction else "data.transfer.max_samples",
            value=fraction or count,
            hint="Lower it so that the clients have private documents.",
        )
    return count


def _test_indices(
    corpus: TopicCorpus, test_size: float, generator: np.random.Generator
) -> Int64Array:
    """Return the labeled documents of each source's test split, or a sample if it has none."""
    sources = np.array(corpus.samples.domain)
    is_labeled = (corpus.samples.label >= 0) & (test_size > 0)
    is_test = corpus.is_test & is_labeled
    for name in np.unique(sources):
        indices = np.flatnonzero((sources == name) & is_labeled)
        if not is_test[indices].any():
            is_test[generator.permutation(indices)[: round(test_size * len(indices))]] = True
    return np.flatnonzero(is_test)


def build_topic_federation(scenario: TopicScenario, split: CorpusSplit, seed: int) -> FederatedData:
    """Partition the private documents across the simulated clients.

    Raises:
        FedkdError: If a client would have no documents, or an encoder cannot be loaded.
    """
    clients = scenario.plan.clients
    private = split.private
    warnings = list(split.warnings)
    if clients.partition.by == "source":
        if not any(private.domain):
            message = "$key = $value needs a list of raw text files in `data.source`."
            hint = "Split a preprocessed corpus with `by = 'dirichlet'`."
            raise ScenarioError(message, key="clients.partition.by", value="source", hint=hint)
        clients = clients.model_copy(update={"names": source_names(scenario.plan.data, private)})
    shards = partition(private, split.test, clients, seed)
    scenario.check_clients([shard.name for shard in shards])
    datasets = [
        ClientDataset(s.name, private.select(s.train), split.test.select(s.test)) for s in shards
    ]
    federation = FederatedData(
        split.class_names, None, None, tuple(datasets), split.public, warnings=tuple(warnings)
    )
    notices = check_encoders(encoder_names(scenario.topics), private.inputs)
    return federation.with_coverage(list(notices))


def check_encoders(names: Sequence[str], documents: Sequence[Any]) -> Iterator[Notice]:
    """Load sentence encoders or raise ``ModelError``, and yield how much of the texts they lose."""
    for name in names:
        with rescope_error_key("model.name", "topics.encoder"):
            texts = raw_texts(documents)
            yield from measure_text_loss("encoder", EncoderModel(name=name), texts, ())


def check_documents(
    scenario: TopicScenario, federation: FederatedData
) -> tuple[Vocabulary, list[Notice]]:
    """Check that the clients' documents suffice, and return their vocabulary with any warnings.

    Raises:
        FedkdError: If there are too few words or documents for the topics.
    """
    topics = scenario.plan.topics
    algorithm = topic_algorithm(scenario)
    check_summable(None if algorithm.trains_networks else topics.encoder)
    counts: Counter[str] = Counter()
    capacity = {}  # the number of groups, or of a teacher's topics, that a client has enough for
    sites = {c.name: algorithm.read(c.train.inputs, c.train.group) for c in federation.clients}
    for index, (name, documents) in enumerate(sites.items()):
        policy = scenario.plan.privacy.for_client(index, name)
        minimum = policy.min_document_frequency
        common = documents.without_rare_words(
            word_threshold(topics.vocabulary.min_client_df, minimum)
        )
        counts.update(common.frequencies())
        has_people = len(set(documents.people or range(len(documents)))) >= MIN_GROUP_SIZE
        capacity[name] = has_people * (sum(map(bool, common.words)) // MIN_GROUP_SIZE)
        if algorithm.trains_networks:
            teacher = topics.teacher.for_client(index, name)
            usable = documents.without_rare_words(minimum)
            size = min(sum(map(bool, usable.words)), len(usable.frequencies()))
            capacity[name] = int(size >= check_teacher(scenario, teacher))
    num_private = sum(len(client.train) for client in federation.clients)
    if topics.vocabulary.strategy == "public":
        counts.clear()
        num_private = 0
    public = algorithm.read(federation.transfer.inputs)
    vocabulary = select_vocabulary(counts, num_private, public, topics.vocabulary)
    total = sum(capacity.values())
    reason = "fewer than five people's documents with common words"
    if algorithm.trains_networks:
        reason = "fewer documents or words than a teacher has topics"
    if total < (1 if algorithm.trains_networks else topics.num_topics):
        detail = f"the sites can only form {total} groups of five documents with common words"
        teacher_topics = algorithm.trains_networks and topics.teacher.num_topics
        raise DataError(
            f"$key is $value, but {f'every site has {reason}' if not total else detail}.",
            key=f"topics.{'teacher' if teacher_topics else 'student'}.num_topics",
            value=teacher_topics or topics.num_topics,
            code="too_many_topics",
            hint=_TOO_MANY_TOPICS,
        )
    small = [name for name, size in capacity.items() if not size]
    text = f"These sites have {reason}, and add nothing: {format_truncated(small)}."
    notice = Notice(text, code="small_topic_clients", shareable=True, clients=small)
    unlike = check_overlap(counts if algorithm.needs_queries else {}, public)
    pooled = public if topics.centralized else Documents.concat([*sites.values(), public])
    withheld = check_withheld_words(pooled, topics.vocabulary, vocabulary)
    shared = [
        found
        for client in federation.clients
        for found in check_boilerplate(client.name, client.train.inputs, sites[client.name])
    ]
    separate = check_languages({} if topics.encoder or topics.student.encoder else sites)
    return vocabulary, [*shared, *withheld, *([notice] if small else []), *unlike, *separate]


def check_teacher(scenario: TopicScenario, model: TopicModelConfig) -> int:
    """Return a teacher's number of topics, or raise ``ScenarioError`` if it cannot teach."""
    topics = scenario.topics
    num_topics = teacher_settings(topics, model).num_topics
    methods = parse_topic_methods(scenario.method)
    has_latents = any(method.wasserstein_weight(scenario.clients.count) for method in methods)
    if has_latents and num_topics != topics.num_topics:
        raise ScenarioError(
            f"$key is $value, but the 2-Wasserstein term needs the student's {topics.num_topics}.",
            key="topics.teacher.num_topics",
            value=num_topics,
            code="conflict",
            hint="Remove it, or set `latent_weight = 0` in each [[method]].",
        )
    return num_topics


def client_steps(scenario: TopicScenario, federation: FederatedData, index: int) -> Schedule:
    """Return the steps that a client takes. Raise ``PolicyError`` if the run needs others."""
    plan = scenario.plan
    policy = plan.privacy.for_client(index, federation.clients[index].name)
    schedule = plan.schedule(federation.class_names, federation.transfer)
    admission = Admission(
        policy, ModelSpec(), deployed=False, secure=plan.privacy.secure_aggregation
    )
    schedule.check_required(admission)
    return schedule.admitted(admission)


def step_bytes(scenario: TopicScenario, step: Step) -> int:
    """Return the size of a step's arrays, before compression."""
    release = step.release
    is_masked = scenario.plan.privacy.secure_aggregation
    size = 0
    if isinstance(release, Sums):
        size = release.num_values * (8 if release.has_fixed_precision and not is_masked else 4)
    elif isinstance(release, Predictions):
        size = len(release.rows) * (release.width or 1) * (4 if is_masked else 2)
    return size + _HEADER_BYTES * -(-step.num_queries // scenario.run.chunk_size)


def client_limits(scenario: TopicScenario, federation: FederatedData) -> list[Limits]:
    """Return the limits with which each client can take all its steps."""
    schedules = (client_steps(scenario, federation, i) for i in range(len(federation.clients)))
    return [
        Limits.of(steps, scenario.plan, lambda s: step_bytes(scenario, s)) for steps in schedules
    ]


def build_policies(scenario: TopicScenario, federation: FederatedData) -> list[PrivacyPolicy]:
    """Resolve each client's privacy policy and check that it permits the run."""
    plan = scenario.plan
    policies = []
    with Refusals(PolicyError) as refusals:
        for index, client in enumerate(federation.clients):
            policy = plan.privacy.for_client(index, client.name)
            policies.append(policy)
            error_scope = partial(scenario_error_paths, plan.privacy, index, client.name)
            with refusals.collect(), error_scope():
                steps = client_steps(scenario, federation, index)
                Limits.of(steps, plan, partial(step_bytes, scenario)).check(policy)
            with refusals.collect(), error_scope():
                check_policy(policy, len(client.train))
    if plan.privacy.secure_aggregation:
        schedule = plan.schedule(federation.class_names, federation.transfer)
        check_masked_sums(schedule, sum(len(client.train) for client in federation.clients))
    return policies


@dataclass(frozen=True)
class TopicData:
    """The checked documents of one seed, before anything is written to its directory.

    Attributes:
        topics: The scenario's ``[topics]`` table.
        split: The public, private and test documents.
        federation: The same documents by client.
        policies: The privacy policy of each client.
        vocabulary: The words that the clients are expected to share.
    """

    topics: TopicsConfig
    split: CorpusSplit
    federation: FederatedData
    policies: Sequence[PrivacyPolicy]
    vocabulary: Vocabulary

    def write_task_files(self, folder: RunDirectory) -> None:
        """Write the policies and the evaluation data."""
        for index, policy in enumerate(self.policies):
            write_policy(folder.client(index), policy)
        clients = self.federation.clients
        test = Samples.of(concat_inputs(client.test.inputs for client in clients))
        others = [test, *(client.train for client in clients)]
        write_reference(folder, self.topics, self.split.public, others)


def prepare(scenario: TopicScenario, seed: int) -> TopicData:
    """Partition one seed's corpus, and check its documents and policies."""
    check_data_size(scenario)
    split = split_corpus(scenario, seed)
    federation = build_topic_federation(scenario, split, seed)
    policies = build_policies(scenario, federation)
    vocabulary, warnings = check_documents(scenario, federation)
    federation = replace(federation, warnings=(*federation.warnings, *warnings))
    return TopicData(scenario.topics, split, federation, policies, vocabulary)

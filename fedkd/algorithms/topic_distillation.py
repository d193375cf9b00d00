"""Topic distillation on public documents, after Adhya and Sanyal (2023).

Each client trains a neural topic model, its *teacher*. For every public document, the teacher
predicts a distribution over the shared vocabulary. The server averages these into soft labels, and
trains one *student* for each ``[[method]]``. :mod:`fedkd.topics.loss` has the student's loss.

::

    common words ─► vocabulary ─► teachers ─► word distributions ─► soft labels ─► students
    (clients)                     (clients)   (clients)              ▲
                    clusters of the public documents ─► counts ──────┘
                                                        (clients)

A teacher also answers for themes that it has never seen. Its answer for a document is therefore
weighted by its client's share of the private documents in that document's cluster, which is called
*routing*. Without such counts, it is weighted by how well it predicts that document's own words.
A single teacher needs no weights, and instead also sends its posteriors for the paper's
2-Wasserstein term. To write a variant, copy this file and change its ``name``.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field
from scipy.sparse import csr_array

from fedkd.algorithms import (
    Facts,
    Federation,
    Predictions,
    Site,
    Step,
    Sums,
    TopicAlgorithm,
    Values,
)
from fedkd.data.samples import format_truncated
from fedkd.errors import DataError, Notice
from fedkd.topics.clusters import MIN_GROUP_SIZE, merge_clusters, nearest_center, unit
from fedkd.topics.config import TopicModelConfig
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.data.words import Documents
from fedkd.topics.encoder import vectorize
from fedkd.topics.loss import StudentObjective
from fedkd.topics.method import TopicMethod
from fedkd.topics.model.factorization import factorize, list_words
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import NetworkSettings, student_settings, teacher_settings
from fedkd.topics.model.training import negative_elbo, train_alone, train_network
from fedkd.topics.topic_model import TopicModel, load_topic_model

Array = NDArray[np.float64]
MAX_CLUSTERS = 100
# A client's count in a cluster gets this fraction of the count that its size alone suggests. In a
# cluster where no client has a group of documents, the teachers are thus weighted by size.
SMOOTHING = 0.1
MIN_FIT = 1e-9  # so that a document without a known word gets the mean by size
MAX_LATENT = 20.0  # Posteriors are batch-normalized, so this bound on their values is generous.
_CONSENT = ("predictions", "topic_summary")


class TopicDistillation(TopicAlgorithm):
    """Distill the clients' neural topic models, which answer once for the public documents.

    Example:
        >>> facts = Facts(num_classes=1, num_queries=500, num_clients=4)
        >>> list(TopicDistillation().checked_schedule(facts).kinds)
        ['common_words', 'cluster_counts', 'topic_teacher', 'word_probabilities']
    """

    needs_queries = True
    trains_networks = True
    explains_declined_steps = True

    name: str = "topic-distillation"
    methods: tuple[TopicMethod, ...] = Field(
        (TopicMethod(),), description="The scenario's [[method]] tables, one per student."
    )

    @property
    def row_names(self) -> tuple[str, ...]:
        """The name of each method's student."""
        return tuple(method.key(self.key) for method in self.methods)

    @property
    def temperatures(self) -> list[float]:
        """The temperatures at which the teachers answer. Each has a round of its own."""
        return sorted({method.teacher_temperature for method in self.methods if not method.control})

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """List the words, count the documents per cluster, train a teacher and query it."""
        yield from self.vocabulary_steps(facts)
        inputs = {"vocabulary": self.vocabulary_input()}
        if facts.num_clients > 1 and not facts.skips_cluster_sums:
            count = _num_clusters(facts)
            yield Step(
                "cluster_counts",
                0,
                self.count_documents,
                Sums({"counts": (count,)}, max_norm=1),
                reveals="how many private documents are near each of the server's centers. The "
                "client counts only whole groups of at least five people",
                inputs=inputs | {"centers": self.centers_input(0, count)},
                individual=True,
                required=False,
                consent=("cluster_sums",),
            )
        step = partial(Step, inputs=inputs, keeps_state=True, consent=_CONSENT)
        yield step("topic_teacher", 0, self.train_teacher, trains=True)
        for index, temperature in enumerate(self.temperatures):
            yield step(
                "word_probabilities",
                index,
                partial(self.predict_words, temperature),
                Predictions(range(facts.num_queries), width=self.topics.vocabulary.max_size),
                reveals="the teacher's word distribution for each public document, which shows the "
                "top words of its topics, and which of the server's words the client has. With a "
                "tiny vocabulary, the server can work out which of its words share a document",
                individual=True,
            )
        if any(method.wasserstein_weight(facts.num_clients) for method in self.methods):
            shapes = {"posterior": (2, facts.num_queries, self.topics.num_topics), "scale": (1,)}
            max_norm = MAX_LATENT * float(np.prod(shapes["posterior"])) ** 0.5
            yield step(
                "topic_posteriors",
                0,
                self.predict_posteriors,
                Sums(shapes, max_norm=max_norm, content="embeddings"),
                reveals="the teacher's posterior over its topics for each public document",
                individual=True,
            )

    def count_documents(self, site: Site, vocabulary: Values, centers: Values) -> dict[str, Array]:
        """Client step: the number of private documents nearest to each center."""
        members = self.groups(site, vocabulary).members(centers["centers"])
        return {"counts": np.asarray(members.sum(axis=1), np.float64)}

    def train_teacher(self, site: Site, vocabulary: Values) -> None:
        """Client step: train the teacher, unless there are fewer documents or words than topics."""
        # The server could put a rare word into the vocabulary, and see whether anyone here uses it.
        documents = self.read(site.data.inputs, site.data.groups)
        documents = documents.without_rare_words(site.data.min_frequency)
        words = Vocabulary.from_arrays(vocabulary)
        # With the seed, the server could replay the training on documents that it guesses.
        seed = site.seed("topic teacher", secret=True)
        teacher = self.fit_alone(documents, words, self.topics.teacher, seed, site.cache_dir)
        if teacher is not None:
            teacher.save(site.state_dir / "teacher", copy_encoder=False)

    def predict_words(self, temperature: float, site: Site, vocabulary: Values) -> dict[str, Array]:
        """Client step: each public document's word distribution, or zeros without a teacher."""
        probs = np.zeros((site.facts.num_queries, self.topics.vocabulary.max_size))
        if (site.state_dir / "teacher").is_dir():
            network, public = self._load_teacher(site, vocabulary)
            probs[:, : network.config.vocab_size] = network.word_probs(public, temperature)
        return {"probs": probs}

    def predict_posteriors(self, site: Site, vocabulary: Values) -> dict[str, Array]:
        """Client step: the mean and the standard deviation of each public document's latent."""
        network, public = self._load_teacher(site, vocabulary)
        posterior = network.posterior(public).double().numpy().clip(-MAX_LATENT, MAX_LATENT)
        # The runtime scales down the sums of a client that has outgrown its agreed size.
        return {"posterior": posterior, "scale": np.ones(1)}

    def _load_teacher(self, site: Site, vocabulary: Values) -> tuple[TopicNetwork, DocumentInputs]:
        """Return the client's teacher, and the public documents as its inputs."""
        teacher = load_topic_model(site.state_dir / "teacher")
        assert isinstance(teacher.assigner, TopicNetwork)
        words = Vocabulary.from_arrays(vocabulary)
        public = self.read(site.queries)
        inputs = DocumentInputs.of(public, words, teacher.encoder, site.public_cache_dir)
        return teacher.assigner, inputs

    def run(self, federation: Federation) -> Mapping[str, TopicModel]:
        """Server: average the teachers' answers, and train a student with each method's loss."""
        vocabulary = self.share_vocabulary(federation)
        public = self.read(federation.queries)
        weights = self.route(federation, vocabulary, public)
        trained = federation.sum("topic_teacher", 0).clients
        bags = vocabulary.count(public.words) if federation.facts.skips_cluster_sums else None
        labels = {}
        for index, temperature in enumerate(self.temperatures):
            answers = federation.gather("word_probabilities", index, trained)
            labels[temperature] = _average(federation, answers, weights, len(vocabulary), bags)

        settings = student_settings(self.topics)
        inputs = DocumentInputs.of(public, vocabulary, settings.encoder, federation.cache_dir)
        uniform = torch.full((1, len(vocabulary)), 1 / len(vocabulary)).expand(len(public), -1)
        students = {}
        for name, method in zip(self.row_names, self.methods, strict=True):
            objective = None
            if method.control == "uniform":
                objective = StudentObjective(method, uniform)
            elif method.control is None:
                latent_weight = method.wasserstein_weight(federation.facts.num_clients)
                posterior = _posterior(federation) if latent_weight else None
                soft_labels = labels[method.teacher_temperature]
                objective = StudentObjective(method, soft_labels, latent_weight, posterior)
            train = partial(_fit_student, settings, inputs, vocabulary, federation.seed, name)
            students[name] = self.train_student(name, partial(train, method, objective))
        return students

    def route(
        self, federation: Federation, vocabulary: Vocabulary, public: Documents
    ) -> dict[str, Array]:
        """Return each client's unnormalized weight for each public document, shape (num_docs,).

        It is the client's number of documents in that document's cluster. For a client that does
        not allow these counts, it is the number that its size alone suggests.
        """
        members = federation.members
        if federation.facts.num_clients == 1:
            return dict.fromkeys(members, np.ones(len(public)))
        if federation.facts.skips_cluster_sums:
            return {name: np.full(len(public), float(m.num_samples)) for name, m in members.items()}
        vectors = unit(vectorize(public, vocabulary, self.topics.encoder, federation.cache_dir))
        centers = unit(merge_clusters(vectors, _num_clusters(federation.facts), federation.seed))
        self.send_centers(federation, 0, centers)
        willing = [name for name, member in members.items() if "cluster_counts" in member.steps]
        counts = federation.gather("cluster_counts", 0, willing) if willing else {}
        if declining := [name for name in members if name not in willing]:
            text = (
                f"The teachers of {format_truncated(declining)} are weighted by their sizes, since "
                "these sites do not allow 'cluster_sums'."
            )
            federation.report(Notice(text, code="step_declined", clients=declining))
        cluster = nearest_center(vectors, centers)
        public_share = np.bincount(cluster)[cluster] / len(public)
        weights = {name: member.num_samples * public_share for name, member in members.items()}
        for name, reply in counts.items():
            weights[name] = reply["counts"].clip(min=0)[cluster] + SMOOTHING * weights[name]
        return weights

    def fit_alone(
        self,
        documents: Documents,
        vocabulary: Vocabulary,
        teacher: TopicModelConfig | None,
        seed: int,
        cache_dir: Path,
    ) -> TopicModel | None:
        """Train a site's teacher or, on other documents, the student without teachers.

        Args:
            documents: One site's documents, those of all sites, or the public ones.
            vocabulary: The shared vocabulary, or the pooled documents' own.
            teacher: The settings of that site's teacher, or None for the student's.
            seed: Random seed for initialization and training.
            cache_dir: The directory in which embeddings are kept.
        """
        topics = self.topics
        settings = teacher_settings(topics, teacher) if teacher else student_settings(topics)
        inputs = DocumentInputs.of(documents, vocabulary, settings.encoder, cache_dir)
        method = self.methods[0]
        if teacher is None:
            return _fit_student(settings, inputs, vocabulary, seed, "control", method, None)
        # A teacher starts at random. From a factorization, it passes on less.
        network = train_alone(settings, inputs, seed, "teacher")
        return _as_model(network, inputs, vocabulary, settings, method) if network else None


def _num_clusters(facts: Facts) -> int:
    return min(MAX_CLUSTERS, max(1, facts.num_queries // MIN_GROUP_SIZE))


def _average(
    federation: Federation,
    answers: Mapping[str, Values],
    weights: Mapping[str, Array],
    vocab_size: int,
    bags: csr_array | None,
) -> torch.Tensor:
    """Return the weighted mean of the answers, shape (num_docs, vocab_size).

    Args:
        federation: Gets any warning.
        answers: Each client's "probs".
        weights: Each client's weight for each document, shape (num_docs,).
        vocab_size: The number of words.
        bags: The documents' word counts, if no client has counted its own documents near them. An
            answer then also counts in proportion to its probability of the document's words.
    """
    total = np.zeros((federation.facts.num_queries, vocab_size))
    silent = []
    for name, reply in answers.items():
        probs = reply["probs"][:, :vocab_size]
        fit = 1.0 if bags is None else bags.sign().multiply(probs).sum(axis=1) + MIN_FIT
        total += (fit * weights[name])[:, None] * probs
        if not probs.any():
            silent.append(name)
    reason = "fewer documents or words than a teacher has topics"
    if not total.any(axis=1).all():
        message = f"No teacher has answered, since every site has {reason}."
        raise DataError(
            message, code="no_topic_teachers", hint="Lower `topics.teacher.num_topics`."
        )
    if silent:
        text = f"These sites have {reason}, and add nothing: {format_truncated(silent)}."
        federation.report(Notice(text, code="small_topic_clients", clients=silent))
    return torch.tensor(total / total.sum(axis=1, keepdims=True), dtype=torch.float32)


def _posterior(federation: Federation) -> torch.Tensor:
    """Return the only teacher's posteriors, shape (2, num_docs, num_topics)."""
    total = federation.sum("topic_posteriors", 0)
    return torch.tensor(total["posterior"] / total["scale"], dtype=torch.float32)


def _fit_student(  # noqa: PLR0917
    settings: NetworkSettings,
    inputs: DocumentInputs,
    vocabulary: Vocabulary,
    seed: int,
    title: str,
    method: TopicMethod,
    objective: StudentObjective | None,
) -> TopicModel:
    """Train a student on its documents and, with an ``objective``, on the teachers' answers."""
    labels = objective.word_probs.numpy() if objective and not method.control else None
    start = None
    # A single teacher's posteriors already say which topic is which.
    if method.loss == "sharp" and not (objective and objective.latent_weight):
        start = factorize(inputs.bags, vocabulary, labels, settings.num_topics)
    network = train_network(
        settings, inputs, seed, title, objective=objective or negative_elbo, start=start
    )
    return _as_model(network, inputs, vocabulary, settings, method, labels)


def _as_model(  # noqa: PLR0917
    network: TopicNetwork,
    inputs: DocumentInputs,
    vocabulary: Vocabulary,
    settings: NetworkSettings,
    method: TopicMethod,
    labels: NDArray[np.float32] | None = None,
) -> TopicModel:
    """Give a network its topics' words. All rows of a comparison list theirs in the same way."""
    is_paper = method.loss == "paper"
    words = network.topic_words() if is_paper else list_words(network, inputs, labels)
    return TopicModel(vocabulary.words, vocabulary.idf, words, network, settings.encoder)

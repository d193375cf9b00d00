"""Distill student topic models from the teachers' predictions."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

import numpy as np
import torch

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import write_json
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.aggregation.priors import cap_client_sizes
from fedkd.cache.keys import digest
from fedkd.errors import rescope_error_key
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import TOPIC_MODEL, Task, run_tasks
from fedkd.models.determinism import single_thread
from fedkd.models.training.checkpoints import checkpointing
from fedkd.students.topics.stored_predictions import TopicTeacherPredictions
from fedkd.topics.alignment import (
    TopicAggregator,
    TopicFeatures,
    align_topics,
    standardize,
    topic_features,
    transport_latents,
)
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.loss import StudentObjective, TopicTargets
from fedkd.topics.method import TopicMethod
from fedkd.topics.model.factory import load_embeddings, train_model
from fedkd.topics.model.files import load_topic_network, save_topic_model
from fedkd.topics.model.inference import topic_word_scores
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import TopicModelSettings
from fedkd.topics.model.text_encoder import TextEncoder, fit_text_encoder
from fedkd.topics.model.training import Objective, negative_elbo


@dataclass(frozen=True)
class TopicStudent:
    """A trained student topic model and the directory it is saved in."""

    folder: Path
    network: TopicNetwork

    @property
    def topics(self) -> Float64Array:
        """Finite word ranking scores, shape (num_topics, vocab_size)."""
        scores = topic_word_scores(self.network)
        return np.asarray(np.where(np.isfinite(scores), scores, -1e9), np.float64)


@dataclass(frozen=True)
class PublicDocuments:
    """Public documents, encoded lazily as student inputs and reused across rounds.

    Attributes:
        folder: Directory of precomputed embeddings.
        model: Student settings.
        vocabulary: Shared vocabulary.
        texts: Transfer documents.
        test_texts: Test documents.
    """

    folder: Path
    model: TopicModelSettings
    vocabulary: Vocabulary
    texts: Sequence[str]
    test_texts: Sequence[str]

    @cached_property
    def transfer(self) -> DocumentInputs:
        """Word counts and embeddings of the transfer documents."""
        return self._encode("transfer", self.texts)

    @cached_property
    def test(self) -> DocumentInputs:
        """Word counts and embeddings of the test documents."""
        return self._encode("test", self.test_texts)

    def _encode(self, name: str, texts: Sequence[str]) -> DocumentInputs:
        vectors = load_embeddings(self.model, self.folder, name, texts, self.texts)
        return DocumentInputs(self.vocabulary.to_bow(texts), vectors)


@dataclass(frozen=True)
class TopicStudentTrainer:
    """Train the students of one round on the aggregated teacher predictions.

    ``max_client_weight`` caps a client's fraction of the total weight when weighting by size.
    """

    folder: RunDirectory
    seed: int
    predictions: TopicTeacherPredictions
    documents: PublicDocuments
    max_client_weight: float = 1.0

    def distill_all(self, methods: Sequence[TopicMethod]) -> dict[str, TopicStudent]:
        """Train one student per method, in parallel on Ray."""
        reads = [self.predictions.folder, self.documents.folder]
        students = {}
        task = partial(Task, self._distill, model=TOPIC_MODEL, reads=reads)
        results = run_tasks(task((m,), f"seed {self.seed}, {m.key}") for m in methods)
        for method, seconds in zip(methods, results, strict=True):
            self.folder.end_stage(f"distill {method.key}", seconds)
            folder = self.folder.student(method.key)
            students[method.key] = TopicStudent(folder, load_topic_network(folder))
        return students

    def _distill(self, method: TopicMethod) -> float:
        """Train and save a student unless it is cached, and return the seconds taken."""
        start = time.perf_counter()
        settings = self.documents.model
        folder = self.folder.student(method.key)

        def train() -> None:
            with (
                single_thread(),
                checkpointing(self.folder.root, lambda: digest(key)),
                rescope_error_key("model", "topics.student"),
            ):
                objective: Objective = negative_elbo
                if method.alpha:
                    targets = self._targets(method, settings.num_topics)
                    objective = StudentObjective(targets, method)
                network, history = train_model(
                    settings,
                    self.documents.transfer,
                    seed=derive_seed(
                        self.seed, "server", self.predictions.round_index, "topic student"
                    ),
                    objective=objective,
                    progress=f"student {method.key}",
                )
                encoder = settings.encoder if settings.inputs == "bow" else self._text_encoder
            write_json(folder / "history.json", history)
            save_topic_model(network, folder, self.predictions.vocabulary.words, encoder)

        store = self.predictions
        key = [method, settings, self.seed, store.round_index, self._sizes, store.vocabulary.id]
        key += [self.documents.transfer, self.documents.texts, store.files(method)]
        output = str(folder.relative_to(self.folder.root))
        self.folder.cache.run("students", key, self.folder.root, [output], train)
        return time.perf_counter() - start

    def client_features(self, method: TopicMethod) -> dict[str, TopicFeatures]:
        """Return the features used to align each client's topics."""
        outputs = ((name, self.predictions.read(name, method)) for name in self.predictions.clients)
        return {name: topic_features(output.mean, output.word_probs) for name, output in outputs}

    @cached_property
    def _text_encoder(self) -> TextEncoder:
        return fit_text_encoder(self.documents.model.encoder, self.documents.texts)

    def _targets(self, method: TopicMethod, num_topics: int) -> TopicTargets:
        """Aggregate the teachers' outputs, aligning their topics if the loss compares latents."""
        maps = None
        if method.needs_alignment:
            features = list(self.client_features(method).values())
            sizes = list(self._sizes.values())
            maps = align_topics(features, num_topics=num_topics, plan=method.align, weights=sizes)
        bags = self.documents.transfer.bags
        aggregator = TopicAggregator(bags.shape[0], bags.shape[1], num_topics)
        for index, (client, size) in enumerate(self._sizes.items()):
            output = self.predictions.read(client, method)
            weight = size if method.weights == "size" else 1.0
            if maps is None:
                aggregator.add(weight, output.word_probs)
                continue
            mean = output.mean
            log_variance = output.log_variance
            if method.standardize:
                mean, log_variance = standardize(mean, log_variance)
            mean, std = transport_latents(mean, np.exp(0.5 * log_variance), maps[index])
            aggregator.add(weight, output.word_probs, mean, std, maps[index].sum(axis=0) > 0)
        consensus = aggregator.consensus()
        words = _tensor(self._apply_control(method, consensus.word_probs))
        if maps is None:
            return TopicTargets(words)
        latents = consensus.standardized() if method.standardize else consensus
        return TopicTargets(
            words,
            mean=_tensor(latents.mean),
            std=_tensor(latents.std),
            covered=torch.from_numpy(consensus.covered),
        )

    @cached_property
    def _sizes(self) -> dict[str, float]:
        clients = self.predictions.clients
        sizes = np.array([client["num_samples"] for client in clients.values()], np.float64)
        return dict(
            zip(clients, cap_client_sizes(sizes, self.max_client_weight).tolist(), strict=True)
        )

    def _apply_control(self, method: TopicMethod, words: Float64Array) -> Float64Array:
        """Make the teachers' word distributions uniform or shuffled for ablation methods."""
        if method.control == "uniform":
            return np.full_like(words, 1 / words.shape[1])
        if method.control == "shuffled":
            generator = make_rng(self.seed, "server", 0, "shuffled answers")
            return words[generator.permutation(len(words))]
        return words


def _tensor(values: Float64Array) -> torch.Tensor:
    return torch.from_numpy(np.ascontiguousarray(values, np.float32))

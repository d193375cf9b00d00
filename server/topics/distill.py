"""From the teachers' answers to topic students."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
import torch

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import write_json
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.aggregation.priors import cap_client_sizes
from fedkd.models.determinism import single_thread
from fedkd.run_directory import RunDirectory
from fedkd.scenario.topics import TopicsConfig
from fedkd.topics.aggregation import TopicAggregator, document_weights
from fedkd.topics.alignment import (
    TopicFeatures,
    align_topics,
    standardize,
    topic_features,
    transport_latents,
)
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.loss import DistillationSchedule, TopicDistillationLoss, TopicTargets
from fedkd.topics.method import TopicMethod
from fedkd.topics.model.factory import load_embeddings, train_model
from fedkd.topics.model.files import load_topic_model, save_topic_model
from fedkd.topics.model.inference import topic_word_scores
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import TopicModelSettings, student_settings
from fedkd.topics.model.text_encoder import TextEncoder, fit_text_encoder
from fedkd.topics.model.training import EpochCallback, Objective, negative_elbo

from .store import TopicTeacherOutput, TopicTeacherPredictions


@dataclass(frozen=True)
class TopicStudent:
    """A student as it was saved."""

    folder: Path
    network: TopicNetwork

    @property
    def topics(self) -> Float64Array:
        """Finite scores (topics, words) by which the words of each topic rank."""
        scores = topic_word_scores(self.network)
        return np.asarray(np.where(np.isfinite(scores), scores, -1e9), np.float64)


@dataclass(frozen=True)
class PublicDocuments:
    """The documents that everybody may read, as students read them; counted once for all rounds.

    Attributes:
        folder: holds their embeddings.
        model: the scenario's student.
        vocabulary: the agreed words.
        texts: the public documents.
        test_texts: the public held-out ones.
    """

    folder: Path
    model: TopicModelSettings
    vocabulary: Vocabulary
    texts: Sequence[str]
    test_texts: Sequence[str]

    @cached_property
    def transfer(self) -> DocumentInputs:
        """The public documents."""
        return self._read("transfer", self.texts)

    @cached_property
    def test(self) -> DocumentInputs:
        """The held-out documents."""
        return self._read("test", self.test_texts)

    def _read(self, name: str, texts: Sequence[str]) -> DocumentInputs:
        vectors = load_embeddings(self.model, self.folder, name, texts, self.texts)
        return DocumentInputs(self.vocabulary.to_bow(texts), vectors)


@dataclass(frozen=True)
class TopicStudentTrainer:
    """Distills the students of one round; one that is there already is not trained again.

    Attributes:
        folder: the run folder, at the round.
        topics: the scenario's table.
        seed: of the run.
        predictions: the teachers' answers.
        documents: the public ones.
        max_client_weight: largest share that a client may weigh by its size.
    """

    folder: RunDirectory
    topics: TopicsConfig
    seed: int
    predictions: TopicTeacherPredictions
    documents: PublicDocuments
    max_client_weight: float = 1.0

    def distill(self, method: TopicMethod) -> TopicStudent:
        """Return the student of a method; its loss terms are kept beside it."""
        settings = self.settings(method)
        folder = self.folder.student(method.key)
        if not (folder / "fedkd.json").is_file():
            with single_thread():
                objective, each_epoch = self._objective(method, settings.num_topics)
                network, history = train_model(
                    settings,
                    self.public.bags,
                    self.public.embeddings,
                    seed=derive_seed(
                        self.seed, "server", self.predictions.round_index, "topic student"
                    ),
                    objective=objective,
                    on_epoch_start=each_epoch,
                    progress=f"student {method.key}",
                )
                encoder = settings.encoder if settings.inputs == "bow" else self._text_encoder
            write_json(folder / "history.json", history.epochs)
            save_topic_model(network, folder, self.predictions.vocabulary.words, encoder)
        return TopicStudent(folder, load_topic_model(folder)[0])

    def settings(self, method: TopicMethod | None = None) -> TopicModelSettings:
        """Return the model of a method's student, or the scenario's own."""
        model = self.topics.student
        if method is not None and method.hidden_sizes is not None:
            model = model.model_copy(update={"hidden_sizes": method.hidden_sizes})
        return student_settings(model, self.topics.encoder)

    @property
    def public(self) -> DocumentInputs:
        """The public documents on the agreed words."""
        return self.documents.transfer

    @property
    def test(self) -> DocumentInputs:
        """The public held-out documents on the agreed words."""
        return self.documents.test

    def client_features(self, method: TopicMethod) -> dict[str, TopicFeatures]:
        """Return the features by which each client's topics are matched."""
        answers = (
            (client, self.predictions.read(client, method)) for client in self.predictions.clients
        )
        return {
            client: topic_features(answer.mean, answer.word_probs) for client, answer in answers
        }

    @cached_property
    def _text_encoder(self) -> TextEncoder:
        return fit_text_encoder(self.settings().encoder, self.predictions.public.texts)

    def _objective(
        self, method: TopicMethod, num_topics: int
    ) -> tuple[Objective, EpochCallback | None]:
        """Return the loss of a student with so many topics, and what precedes each epoch."""
        if not method.alpha:
            return negative_elbo, None
        objective = TopicDistillationLoss(
            self._targets(method, num_topics),
            alpha=method.alpha,
            temperature=method.temperature,
            latent_weight=method.latent_weight,
            latent_loss=method.latent_loss,
            proportions_weight=method.proportions_weight,
            use_word_loss=method.word_loss,
        )
        if method.distill_epochs is None:
            return objective, None
        first = DistillationSchedule(objective, method.distill_epochs)
        return first, first.on_epoch_start

    def _targets(self, method: TopicMethod, num_topics: int) -> TopicTargets:
        """Aggregate the teachers' outputs, aligning their topics if the loss compares latents."""
        maps = None
        if method.needs_alignment:
            features, sizes = (
                list(self.client_features(method).values()),
                list(self._sizes.values()),
            )
            maps = align_topics(features, num_topics=num_topics, plan=method.align, weights=sizes)
        aggregator = TopicAggregator(
            len(self.public), len(self.predictions.vocabulary.words), num_topics
        )
        for number, (answers, weight) in enumerate(self._weighted_answers(method)):
            if maps is None:
                aggregator.add(weight, answers.word_probs)
                continue
            topic_map = maps[number]
            mean, std = transport_latents(*_latents(answers, method), topic_map)
            aggregator.add(weight, answers.word_probs, mean, std, topic_map.sum(axis=0) > 0)
        consensus = aggregator.consensus()
        words = _tensor(self._controlled(method, consensus.word_probs))
        if maps is None:
            return TopicTargets(words)
        latents = consensus.standardized() if method.standardize else consensus
        seed = derive_seed(self.seed, "server", 0, "topic proportions")
        return TopicTargets(
            words,
            mean=_tensor(latents.mean),
            std=_tensor(latents.std),
            covered=torch.from_numpy(consensus.covered),
            proportions=_tensor(consensus.proportions(method.temperature, seed)),
        )

    def _weighted_answers(
        self, method: TopicMethod
    ) -> Iterator[tuple[TopicTeacherOutput, Float64Array]]:
        """Yield each client's answer with its weight on every public document (documents,)."""
        for client in self.predictions.clients:
            answers = self.predictions.read(client, method)
            bags, size = self.public.bags, self._sizes[client]
            yield answers, document_weights(method.weights, answers.word_probs, bags, size=size)

    @cached_property
    def _sizes(self) -> dict[str, float]:
        clients = self.predictions.clients
        sizes = np.array([client["num_samples"] for client in clients.values()], np.float64)
        return dict(
            zip(clients, cap_client_sizes(sizes, self.max_client_weight).tolist(), strict=True)
        )

    def _controlled(self, method: TopicMethod, words: Float64Array) -> Float64Array:
        """Return the soft labels, or what a control puts in their place.

        Soft labels smooth, whatever they say; what teachers know is what is left beyond that.
        """
        if method.control == "uniform":
            return np.full_like(words, 1 / words.shape[1])
        if method.control == "shuffled":
            generator = make_rng(self.seed, "server", 0, "shuffled answers")
            return words[generator.permutation(len(words))]
        return words


def _latents(
    predictions: TopicTeacherOutput, method: TopicMethod
) -> tuple[Float64Array, Float64Array]:
    """Return means and deviations (documents, topics) of a teacher's posteriors."""
    mean, log_variance = predictions.mean, predictions.log_variance
    if method.standardize:
        mean, log_variance = standardize(mean, log_variance)
    return mean, np.exp(0.5 * log_variance)


def _tensor(values: Float64Array) -> torch.Tensor:
    return torch.from_numpy(np.ascontiguousarray(values, np.float32))

"""From the teachers' answers to topic students."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
import torch

from fedkd.aggregation.priors import limit_shares
from fedkd.arrays import Float64Array
from fedkd.files import write_json
from fedkd.models.determinism import single_thread
from fedkd.run_folder import RunFolder
from fedkd.scenario.topics import Topics
from fedkd.seeds import numpy_generator, seed_for
from fedkd.topics.aggregation import TopicAggregator, document_weights
from fedkd.topics.alignment import (
    TopicFeatures,
    align,
    standardise,
    topic_features,
    transport_latents,
)
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.loss import Distillation, FirstEpochs, TopicTargets
from fedkd.topics.method import TopicMethod
from fedkd.topics.model.factory import load_vectors, train_model
from fedkd.topics.model.files import load_topic_model, save_topic_model
from fedkd.topics.model.inference import topic_word_scores
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import TopicModelSettings, student_settings
from fedkd.topics.model.text_encoder import TextEncoder, fit_text_encoder
from fedkd.topics.model.training import EachEpoch, Objective, negative_elbo

from .store import TopicAnswers, TopicIntake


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
        vectors = load_vectors(self.model, self.folder, name, texts, self.texts)
        return DocumentInputs(self.vocabulary.bags(texts), vectors)


@dataclass(frozen=True)
class TopicStudentTrainer:
    """Distils the students of one round; one that is there already is not trained again.

    Attributes:
        folder: the run folder, at the round.
        topics: the scenario's table.
        seed: of the run.
        intake: the teachers' answers.
        documents: the public ones.
        most_share: largest share that a party may weigh by its size.
    """

    folder: RunFolder
    topics: Topics
    seed: int
    intake: TopicIntake
    documents: PublicDocuments
    most_share: float = 1.0

    def distil(self, method: TopicMethod) -> TopicStudent:
        """Return the student of a method; its loss terms are kept beside it."""
        settings = self.settings(method)
        folder = self.folder.student(method.key)
        if not (folder / "fedkd.json").is_file():
            with single_thread():
                objective, each_epoch = self._objective(method, settings.topics)
                network, history = train_model(
                    settings,
                    self.public.bags,
                    self.public.vectors,
                    seed=seed_for(self.seed, "server", self.intake.round_, "topic student"),
                    objective=objective,
                    each_epoch=each_epoch,
                    progress=f"student {method.key}",
                )
                encoder = settings.encoder if settings.inputs == "bag" else self._text_encoder
            write_json(folder / "history.json", history.epochs)
            save_topic_model(network, folder, self.intake.vocabulary.words, encoder)
        return TopicStudent(folder, load_topic_model(folder)[0])

    def settings(self, method: TopicMethod | None = None) -> TopicModelSettings:
        """Return the model of a method's student, or the scenario's own."""
        model = self.topics.student
        if method is not None and method.hidden is not None:
            model = model.model_copy(update={"hidden": method.hidden})
        return student_settings(model, self.topics.encoder)

    @property
    def public(self) -> DocumentInputs:
        """The public documents on the agreed words."""
        return self.documents.transfer

    @property
    def test(self) -> DocumentInputs:
        """The public held-out documents on the agreed words."""
        return self.documents.test

    def party_features(self, method: TopicMethod) -> dict[str, TopicFeatures]:
        """Return the features by which each party's topics are matched."""
        answers = ((party, self.intake.read(party, method)) for party in self.intake.parties)
        return {party: topic_features(answer.mean, answer.words) for party, answer in answers}

    @cached_property
    def _text_encoder(self) -> TextEncoder:
        return fit_text_encoder(self.settings().encoder, self.intake.public.texts)

    def _objective(self, method: TopicMethod, topics: int) -> tuple[Objective, EachEpoch | None]:
        """Return the loss of a student with so many topics, and what precedes each epoch."""
        if not method.alpha:
            return negative_elbo, None
        objective = Distillation(
            self._targets(method, topics),
            alpha=method.alpha,
            temperature=method.temperature,
            latent=method.latent,
            latent_loss=method.latent_loss,
            proportions=method.proportions,
            words=method.words,
        )
        if method.distil_epochs is None:
            return objective, None
        first = FirstEpochs(objective, method.distil_epochs)
        return first, first.each_epoch

    def _targets(self, method: TopicMethod, topics: int) -> TopicTargets:
        """Aggregate the teachers' outputs, aligning their topics if the loss compares latents."""
        maps = None
        if method.needs_alignment:
            features, sizes = list(self.party_features(method).values()), list(self._sizes.values())
            maps = align(features, topics=topics, plan=method.align, weights=sizes)
        aggregator = TopicAggregator(len(self.public), len(self.intake.vocabulary.words), topics)
        for number, (answers, weight) in enumerate(self._weighted_answers(method)):
            if maps is None:
                aggregator.add(weight, answers.words)
                continue
            topic_map = maps[number]
            mean, std = transport_latents(*_latents(answers, method), topic_map)
            aggregator.add(weight, answers.words, mean, std, topic_map.sum(axis=0) > 0)
        consensus = aggregator.consensus()
        words = _tensor(self._controlled(method, consensus.words))
        if maps is None:
            return TopicTargets(words)
        latents = consensus.standardised() if method.standardise else consensus
        seed = seed_for(self.seed, "server", 0, "topic proportions")
        return TopicTargets(
            words,
            mean=_tensor(latents.mean),
            std=_tensor(latents.std),
            covered=torch.from_numpy(consensus.covered),
            proportions=_tensor(consensus.proportions(method.temperature, seed)),
        )

    def _weighted_answers(self, method: TopicMethod) -> Iterator[tuple[TopicAnswers, Float64Array]]:
        """Yield each party's answer with its weight on every public document (documents,)."""
        for party in self.intake.parties:
            answers = self.intake.read(party, method)
            bags, size = self.public.bags, self._sizes[party]
            yield answers, document_weights(method.weights, answers.words, bags, size=size)

    @cached_property
    def _sizes(self) -> dict[str, float]:
        parties = self.intake.parties
        sizes = np.array([party["rows"] for party in parties.values()], np.float64)
        return dict(zip(parties, limit_shares(sizes, self.most_share).tolist(), strict=True))

    def _controlled(self, method: TopicMethod, words: Float64Array) -> Float64Array:
        """Return the soft labels, or what a control puts in their place.

        Soft labels smooth, whatever they say; what teachers know is what is left beyond that.
        """
        if method.control == "uniform":
            return np.full_like(words, 1 / words.shape[1])
        if method.control == "shuffled":
            generator = numpy_generator(self.seed, "server", 0, "shuffled answers")
            return words[generator.permutation(len(words))]
        return words


def _latents(answers: TopicAnswers, method: TopicMethod) -> tuple[Float64Array, Float64Array]:
    """Return means and deviations (documents, topics) of a teacher's posteriors."""
    mean, log_variance = answers.mean, answers.log_variance
    if method.standardise:
        mean, log_variance = standardise(mean, log_variance)
    return mean, np.exp(0.5 * log_variance)


def _tensor(values: Float64Array) -> torch.Tensor:
    return torch.from_numpy(np.ascontiguousarray(values, np.float32))

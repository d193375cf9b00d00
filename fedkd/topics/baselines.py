"""Reference models: LDA, ProdLDA, NeuralLDA, ETM, and what pooled private documents would give.

They need what no server has, so the simulation trains them, outside the protocol.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch

from fedkd._utils.files import read_json, read_rows, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.models.determinism import single_thread
from fedkd.report.results import read_result
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.topics import TopicBaseline, TopicsConfig
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.loss import TopicDistillationLoss, TopicTargets
from fedkd.topics.method import TopicMethod, parse_topic_methods
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.metrics.evaluation import TopicEvaluator
from fedkd.topics.model.factory import count_parameters, load_embeddings, train_model
from fedkd.topics.model.inference import (
    evaluate_likelihood,
    held_out_likelihood,
    infer_posterior,
    topic_word_scores,
    word_distributions,
)
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.lda import fit_lda, fold_in
from fedkd.topics.model.mixtures import ETM, NeuralLDA
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import TopicModelSettings, student_settings, teacher_settings
from fedkd.topics.model.training import Objective, negative_elbo

BOW_MODELS: Mapping[str, type[TopicNetwork]] = {
    "prodlda": TopicNetwork,
    "neural-lda": NeuralLDA,
    "etm": ETM,
}


def add_baselines(scenario: Scenario, seed: int, folder: RunDirectory) -> None:
    """Train each reference model that is missing, and add them to the result of a finished seed."""
    if has_baselines(scenario, folder):
        return
    topics, methods = scenario.topics or TopicsConfig(), parse_topic_methods(scenario.method)
    method = next((method for method in methods if method.alpha), TopicMethod())
    with single_thread():
        trainer = _open_trainer(topics, seed, folder)
        for name in topics.baselines:
            file = folder.baselines / f"{name}.json"
            if not file.is_file():
                write_json(file, trainer.train_and_evaluate(name, method))
    references: dict[str, Any] = {
        name: read_json(folder.baselines / f"{name}.json") for name in topics.baselines
    }
    measured = read_json(folder.root / "topics.json")
    for key, model in references.items():
        measured["topics"][key] = model["topics"]
        measured["npmi"][key] = model["npmi_by_topic"]
    write_json(folder.root / "topics.json", measured)
    result = read_result(folder)
    replace(result, baselines={**result.baselines, **references}).write()


def has_baselines(scenario: Scenario, folder: RunDirectory) -> bool:
    """Whether the result of this seed holds every reference model that the scenario names."""
    names = set((scenario.topics or TopicsConfig()).baselines)
    return folder.result.is_file() and names <= set(read_result(folder).baselines)


@dataclass(frozen=True)
class BaselineTrainer:
    """Trains and measures reference models on documents that only a simulation can pool.

    Attributes:
        topics: the scenario's table.
        seed: of the run.
        folder: the run folder.
        vocabulary: the agreed words.
        evaluator: measures coherence and diversity.
        texts: the 'private' documents of all clients, the public ('transfer') and held-out ('test')
            ones.
    """

    topics: TopicsConfig
    seed: int
    folder: RunDirectory
    vocabulary: Vocabulary
    evaluator: TopicEvaluator
    texts: Mapping[str, Sequence[str]]

    def train_and_evaluate(self, name: TopicBaseline, method: TopicMethod) -> dict[str, Any]:
        """Return what ``result.json`` says of a model; ``method`` distills the pooled student."""
        if name == "lda":
            return self._measure_lda()
        if name in BOW_MODELS:
            model = self.topics.student.model_copy(update={"inputs": "bow", "hidden_sizes": None})
            settings = student_settings(model, self.topics.encoder)
            network = self._train(settings, "private", name, kind=BOW_MODELS[name])
            return self._measure(settings, network)
        settings = teacher_settings(self.topics.teacher, self.topics.encoder)
        teacher = self._train(settings, "private", "pooled")
        if name == "centralized-teacher":
            return self._measure(settings, teacher)
        mean, log_variance = infer_posterior(teacher, self._documents(settings, "transfer"))
        words = word_distributions(
            teacher,
            mean,
            log_variance,
            samples=self.topics.upload.num_posterior_samples,
            seed=self.seed,
            temperature=method.temperature,
            normalized=method.soft_label == "bn",
        )
        targets = TopicTargets(torch.from_numpy(words))
        loss = TopicDistillationLoss(targets, alpha=method.alpha, temperature=method.temperature)
        settings = student_settings(self.topics.student, self.topics.encoder)
        return self._measure(settings, self._train(settings, "transfer", "topic student", loss))

    def _train(
        self,
        settings: TopicModelSettings,
        name: str,
        purpose: str,
        objective: Objective = negative_elbo,
        kind: type[TopicNetwork] = TopicNetwork,
    ) -> TopicNetwork:
        """Train a model on the documents called ``name``; ``purpose`` makes its seed."""
        documents = self._documents(settings, name)
        network, _ = train_model(
            settings,
            documents.bags,
            documents.embeddings,
            seed=derive_seed(self.seed, "server", 0, purpose),
            network_class=kind,
            objective=objective,
            progress=purpose,
        )
        return network

    def _documents(self, settings: TopicModelSettings, name: str) -> DocumentInputs:
        bags, public = self.vocabulary.to_bow(self.texts[name]), self.texts["transfer"]
        if name != "private":
            folder = self.folder.public
            vectors = load_embeddings(settings, folder, name, self.texts[name], public)
            return DocumentInputs(bags, vectors)
        parts = [
            load_embeddings(
                settings, client, name, read_rows(client / "private.jsonl")["text"], public
            )
            for client in sorted(self.folder.clients.iterdir())
        ]
        embedded = [part for part in parts if part is not None]
        return DocumentInputs(bags, np.concatenate(embedded) if embedded else None)

    def _measure(self, settings: TopicModelSettings, network: TopicNetwork) -> dict[str, Any]:
        likelihood = evaluate_likelihood(network, self._documents(settings, "test"))
        parameters = {"built": sum(weights.numel() for weights in network.parameters())}
        if type(network) is TopicNetwork:
            parameters = count_parameters(settings, network.shape, self.texts["transfer"])
        return {
            **self.evaluator.evaluate(top_words(topic_word_scores(network))),
            "perplexity": likelihood.perplexity(),
            "parameters": parameters,
        }

    def _measure_lda(self) -> dict[str, Any]:
        private, test = (self.vocabulary.to_bow(self.texts[name]) for name in ("private", "test"))
        count, seed = (
            self.topics.student.num_topics or 20,
            derive_seed(self.seed, "server", 0, "lda"),
        )
        lda = fit_lda(private, count, seed=seed)
        words = fold_in(test, lda.topics, lda.alpha) @ lda.topics
        return {
            **self.evaluator.evaluate(top_words(lda.topics)),
            "perplexity": held_out_likelihood(words, test).perplexity(),
        }


def _open_trainer(topics: TopicsConfig, seed: int, folder: RunDirectory) -> BaselineTrainer:
    clients = sorted(folder.clients.iterdir())
    texts = {
        "private": [text for p in clients for text in read_rows(p / "private.jsonl")["text"]],
        "transfer": folder.public_texts("transfer"),
        "test": folder.public_texts("test"),
    }
    vocabulary = Vocabulary(tuple(read_json(folder.topics_checkpoint(0))["vocabulary"]))
    reference = read_rows(folder.root / "reference.jsonl")["text"]
    evaluator = TopicEvaluator.from_texts(reference, vocabulary.words)
    return BaselineTrainer(topics, seed, folder, vocabulary, evaluator, texts)

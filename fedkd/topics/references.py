"""Reference models: LDA, ProdLDA, NeuralLDA, ETM, and what pooled private documents would give.

They need what no server has, so the simulation trains them, outside the protocol.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch

from fedkd.files import read_json, read_rows, write_json
from fedkd.models.determinism import single_thread
from fedkd.report.results import read_result
from fedkd.run_folder import RunFolder
from fedkd.scenario.tables import Scenario
from fedkd.scenario.topics import Companion, Topics
from fedkd.seeds import seed_for
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.loss import Distillation, TopicTargets
from fedkd.topics.method import TopicMethod, parse_topic_methods
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.metrics.evaluation import TopicEvaluator
from fedkd.topics.model.factory import count_parameters, load_vectors, train_model
from fedkd.topics.model.inference import (
    evaluate_likelihood,
    held_out_likelihood,
    infer_posterior,
    topic_word_scores,
    word_distributions,
)
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.lda import fit_lda, fold_in
from fedkd.topics.model.mixtures import Etm, NeuralLda
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import TopicModelSettings, student_settings, teacher_settings
from fedkd.topics.model.training import Objective, negative_elbo

BAG_MODELS: Mapping[str, type[TopicNetwork]] = {
    "prodlda": TopicNetwork,
    "neural-lda": NeuralLda,
    "etm": Etm,
}


def add_references(scenario: Scenario, seed: int, folder: RunFolder) -> None:
    """Train each reference model that is missing, and add them to the result of a finished seed."""
    if has_references(scenario, folder):
        return
    topics, methods = scenario.topics or Topics(), parse_topic_methods(scenario.method)
    method = next((method for method in methods if method.alpha), TopicMethod())
    with single_thread():
        trainer = _open_trainer(topics, seed, folder)
        for name in topics.companions:
            file = folder.bounds / f"{name}.json"
            if not file.is_file():
                write_json(file, trainer.measure(name, method))
    references: dict[str, Any] = {
        name: read_json(folder.bounds / f"{name}.json") for name in topics.companions
    }
    measured = read_json(folder.root / "topics.json")
    for key, model in references.items():
        measured["topics"][key] = model["topics"]
        measured["npmi"][key] = model["npmi_by_topic"]
    write_json(folder.root / "topics.json", measured)
    result = read_result(folder)
    replace(result, references={**result.references, **references}).write()


def has_references(scenario: Scenario, folder: RunFolder) -> bool:
    """Whether the result of this seed holds every reference model that the scenario names."""
    names = set((scenario.topics or Topics()).companions)
    return folder.result.is_file() and names <= set(read_result(folder).references)


@dataclass(frozen=True)
class ReferenceTrainer:
    """Trains and measures reference models on documents that only a simulation can pool.

    Attributes:
        topics: the scenario's table.
        seed: of the run.
        folder: the run folder.
        vocabulary: the agreed words.
        evaluator: measures coherence and diversity.
        texts: the 'private' documents of all parties, the public ('transfer') and held-out ('test')
            ones.
    """

    topics: Topics
    seed: int
    folder: RunFolder
    vocabulary: Vocabulary
    evaluator: TopicEvaluator
    texts: Mapping[str, Sequence[str]]

    def measure(self, name: Companion, method: TopicMethod) -> dict[str, Any]:
        """Return what ``result.json`` says of a model; ``method`` distils the pooled student."""
        if name == "lda":
            return self._measure_lda()
        if name in BAG_MODELS:
            model = self.topics.student.model_copy(update={"inputs": "bag", "hidden": None})
            settings = student_settings(model, self.topics.encoder)
            network = self._train(settings, "private", name, kind=BAG_MODELS[name])
            return self._measure(settings, network)
        settings = teacher_settings(self.topics.teacher, self.topics.encoder)
        teacher = self._train(settings, "private", "pooled")
        if name == "teacher-pooled":
            return self._measure(settings, teacher)
        mean, log_variance = infer_posterior(teacher, self._documents(settings, "transfer"))
        words = word_distributions(
            teacher,
            mean,
            log_variance,
            samples=self.topics.upload.samples,
            seed=self.seed,
            temperature=method.temperature,
            normalised=method.soft_label == "bn",
        )
        targets = TopicTargets(torch.from_numpy(words))
        loss = Distillation(targets, alpha=method.alpha, temperature=method.temperature)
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
            documents.vectors,
            seed=seed_for(self.seed, "server", 0, purpose),
            kind=kind,
            objective=objective,
            progress=purpose,
        )
        return network

    def _documents(self, settings: TopicModelSettings, name: str) -> DocumentInputs:
        bags, public = self.vocabulary.bags(self.texts[name]), self.texts["transfer"]
        if name != "private":
            folder = self.folder.public
            vectors = load_vectors(settings, folder, name, self.texts[name], public)
            return DocumentInputs(bags, vectors)
        parts = [
            load_vectors(settings, party, name, read_rows(party / "private.jsonl")["text"], public)
            for party in sorted(self.folder.parties.iterdir())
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
        private, test = (self.vocabulary.bags(self.texts[name]) for name in ("private", "test"))
        count, seed = self.topics.student.topics or 20, seed_for(self.seed, "server", 0, "lda")
        lda = fit_lda(private, count, seed=seed)
        words = fold_in(test, lda.topics, lda.alpha) @ lda.topics
        return {
            **self.evaluator.evaluate(top_words(lda.topics)),
            "perplexity": held_out_likelihood(words, test).perplexity(),
        }


def _open_trainer(topics: Topics, seed: int, folder: RunFolder) -> ReferenceTrainer:
    parties = sorted(folder.parties.iterdir())
    texts = {
        "private": [text for p in parties for text in read_rows(p / "private.jsonl")["text"]],
        "transfer": folder.public_texts("transfer"),
        "test": folder.public_texts("test"),
    }
    vocabulary = Vocabulary(tuple(read_json(folder.topics_checkpoint(0))["vocabulary"]))
    reference = read_rows(folder.root / "reference.jsonl")["text"]
    evaluator = TopicEvaluator.of(reference, vocabulary.words)
    return ReferenceTrainer(topics, seed, folder, vocabulary, evaluator, texts)

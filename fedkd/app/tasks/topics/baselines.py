"""Topic model baselines: LDA, ProdLDA, NeuralLDA, ETM and centralized training.

They train on the pooled private documents, so they are only available in simulation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch

from fedkd._utils.cache.keys import fields_except
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.app.engines.tasks import TOPIC_MODEL, Task, run_tasks
from fedkd.app.report.results import read_result
from fedkd.app.scenario.config import Scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.determinism import single_thread
from fedkd.models.training.checkpoints import checkpointing
from fedkd.topics.config import TopicBaseline, TopicsConfig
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
    """Train any missing baselines and add their metrics to the result of a completed seed."""
    if has_baselines(scenario, folder):
        return
    topics = scenario.topics or TopicsConfig()
    methods = parse_topic_methods(scenario.method)
    method = next((method for method in methods if method.alpha), TopicMethod())
    trainer = _build_trainer(topics, seed, folder)
    task = partial(Task, trainer.evaluate_cached, model=TOPIC_MODEL, reads=[folder.clients])
    results = run_tasks(task((name, method), f"seed {seed}, {name}") for name in topics.baselines)
    baselines: dict[str, Any] = dict(zip(topics.baselines, results, strict=True))
    topic_details = read_json(folder.root / "topics.json")
    for key, model in baselines.items():
        topic_details["topics"][key] = model["topics"]
        topic_details["npmi"][key] = model["npmi_by_topic"]
    write_json(folder.root / "topics.json", topic_details)
    result = read_result(folder)
    replace(result, baselines={**result.baselines, **baselines}).write()


def has_baselines(scenario: Scenario, folder: RunDirectory) -> bool:
    """Return whether a seed's result includes every baseline listed in the scenario."""
    names = set((scenario.topics or TopicsConfig()).baselines)
    return folder.result.is_file() and names <= set(read_result(folder).baselines)


@dataclass(frozen=True)
class BaselineTrainer:
    """Train and evaluate baselines on the pooled private documents of a simulation.

    ``texts`` maps the splits ``"private"``, ``"transfer"`` and ``"test"`` to their documents.
    """

    topics: TopicsConfig
    seed: int
    folder: RunDirectory
    vocabulary: Vocabulary
    evaluator: TopicEvaluator
    texts: Mapping[str, Sequence[str]]

    @single_thread()
    def evaluate_cached(self, name: TopicBaseline, method: TopicMethod) -> dict[str, Any]:
        """Return a baseline's metrics from the cache, or else :meth:`train_and_evaluate` it."""
        root = self.folder.root
        files = [
            self.folder.public,
            root / "reference.jsonl",
            *sorted(root.glob("clients/*/*.npy")),
        ]
        key = [fields_except(self.topics, "baselines"), self.seed, self.vocabulary.id, self.texts]
        key += [files, method if name == "centralized" else None]
        train = partial(self.train_and_evaluate, name, method)
        with checkpointing(self.folder.root, lambda: name):
            return self.folder.cache.run("baselines", key, root, [f"baselines/{name}"], train)

    def train_and_evaluate(self, name: TopicBaseline, method: TopicMethod) -> dict[str, Any]:
        """Train a baseline and return its metrics. ``method`` sets the ``centralized`` loss."""
        if name == "lda":
            return self._evaluate_lda()
        if name in BOW_MODELS:
            model = self.topics.student.model_copy(update={"inputs": "bow", "hidden_sizes": None})
            settings = student_settings(model, self.topics.encoder)
            network = self._train(settings, "private", name, network_class=BOW_MODELS[name])
            return self._evaluate(settings, network)
        settings = teacher_settings(self.topics.teacher, self.topics.encoder)
        teacher = self._train(settings, "private", "pooled")
        if name == "centralized-teacher":
            return self._evaluate(settings, teacher)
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
        loss = TopicDistillationLoss(
            targets, TopicMethod(alpha=method.alpha, temperature=method.temperature)
        )
        settings = student_settings(self.topics.student, self.topics.encoder)
        return self._evaluate(settings, self._train(settings, "transfer", "topic student", loss))

    def _train(
        self,
        settings: TopicModelSettings,
        split: str,
        purpose: str,
        objective: Objective = negative_elbo,
        network_class: type[TopicNetwork] = TopicNetwork,
    ) -> TopicNetwork:
        """Train a baseline topic model on a data split, with a seed derived from ``purpose``."""
        documents = self._documents(settings, split)
        network, _ = train_model(
            settings,
            documents,
            seed=derive_seed(self.seed, "server", 0, purpose),
            network_class=network_class,
            objective=objective,
            progress=purpose,
        )
        return network

    def _documents(self, settings: TopicModelSettings, split: str) -> DocumentInputs:
        bags = self.vocabulary.to_bow(self.texts[split])
        public = self.texts["transfer"]
        if split != "private":
            folder = self.folder.public
            vectors = load_embeddings(settings, folder, split, self.texts[split], public)
            return DocumentInputs(bags, vectors)
        parts = [
            load_embeddings(
                settings, client, split, read_rows(client / "private.jsonl")["text"], public
            )
            for client in sorted(self.folder.clients.iterdir())
        ]
        embedded = [part for part in parts if part is not None]
        return DocumentInputs(bags, np.concatenate(embedded) if embedded else None)

    def _evaluate(self, settings: TopicModelSettings, network: TopicNetwork) -> dict[str, Any]:
        likelihood = evaluate_likelihood(network, self._documents(settings, "test"))
        return {
            **self.evaluator.evaluate(top_words(topic_word_scores(network))),
            "perplexity": likelihood.perplexity(),
            "parameters": count_parameters(settings, network, self.texts["transfer"]),
        }

    def _evaluate_lda(self) -> dict[str, Any]:
        private, test = (self.vocabulary.to_bow(self.texts[name]) for name in ("private", "test"))
        seed = derive_seed(self.seed, "server", 0, "lda")
        lda = fit_lda(private, self.topics.student.num_topics or 20, seed=seed)
        words = fold_in(test, lda.topics, lda.alpha) @ lda.topics
        return {
            **self.evaluator.evaluate(top_words(lda.topics)),
            "perplexity": held_out_likelihood(words, test).perplexity(),
        }


def _build_trainer(topics: TopicsConfig, seed: int, folder: RunDirectory) -> BaselineTrainer:
    clients = sorted(folder.clients.iterdir())
    texts = {
        "private": [text for path in clients for text in read_rows(path / "private.jsonl")["text"]],
        "transfer": folder.public_inputs("transfer"),
        "test": folder.public_inputs("test"),
    }
    vocabulary = Vocabulary(tuple(read_json(folder.topics_checkpoint(0))["vocabulary"]))
    reference = read_rows(folder.root / "reference.jsonl")["text"]
    evaluator = TopicEvaluator.from_texts(reference, vocabulary.words)
    return BaselineTrainer(topics, seed, folder, vocabulary, evaluator, texts)

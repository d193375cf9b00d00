"""Topic model baselines: the teachers, LDA and centralized training.

They need the clients' models or the pooled private documents, so only simulations have them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch

from fedkd._utils.arrays import softmax
from fedkd._utils.files import read_json, read_rows
from fedkd._utils.seeds import derive_seed
from fedkd.app.report.summary import TEACHER_PREFIX
from fedkd.app.scenario.config import TopicScenario
from fedkd.cache.keys import fields_except
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import TOPIC_MODEL, Task, run_tasks
from fedkd.models.determinism import single_thread
from fedkd.models.training.checkpoints import checkpointing
from fedkd.results.seed_result import read_result
from fedkd.students.topics.topic_scores import (
    REFERENCE_FILE,
    TOPICS_FILE,
    TopicScorer,
    write_topics,
)
from fedkd.topics.alignment import hellinger
from fedkd.topics.config import NUM_POSTERIOR_SAMPLES, TopicBaseline, TopicsConfig
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.loss import StudentObjective, TopicTargets
from fedkd.topics.method import TopicMethod, parse_topic_methods
from fedkd.topics.model.factory import load_embeddings, train_model
from fedkd.topics.model.files import load_topic_model
from fedkd.topics.model.inference import (
    TopicModel,
    infer_posterior,
    topic_word_scores,
    word_distributions,
)
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.lda import fit_lda
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import (
    TopicModelSettings,
    resolve_student,
    resolve_teacher,
    student_settings,
    teacher_settings,
)
from fedkd.topics.model.training import Objective, negative_elbo

_HAS_TEACHERS = "teachers_evaluated"
_FROM_TEACHER_FILES = ("npmi_raw", "accuracy", "parameters", "num_parameters")


def add_baselines(scenario: TopicScenario, seed: int, folder: RunDirectory) -> None:
    """Train any missing baselines and add their metrics to the result of a completed seed."""
    if has_baselines(scenario, folder):
        return
    topics = scenario.topics
    methods = parse_topic_methods(scenario.method)
    method = next((method for method in methods if method.alpha), TopicMethod())
    trainer = _build_trainer(topics, seed, folder)
    names = topics.effective_baselines
    reads = [folder.clients, folder.public, folder.manifest, folder.test_labels]
    reads.append(folder.root / REFERENCE_FILE)
    task = partial(Task, trainer.evaluate_cached, model=TOPIC_MODEL, reads=reads)
    results = run_tasks(task((name, method), f"seed {seed}, {name}") for name in names)
    result = read_result(folder)
    baselines: dict[str, Any] = dict(result.baselines)
    teachers = _load_teachers(topics, folder, trainer.vocabulary)
    for client, (model, settings) in teachers.items():
        name = TEACHER_PREFIX + client
        if topics.queries_words or name in baselines:
            with single_thread():
                metrics = trainer.scorer.score(model, settings)
            if name in baselines:  # The client reports its own topics and perplexity.
                metrics = baselines[name] | {key: metrics.get(key) for key in _FROM_TEACHER_FILES}
            baselines[name] = metrics
    baselines |= zip(names, results, strict=True)
    replace(result, baselines=baselines).write()
    entries: dict[str, object] = {_HAS_TEACHERS: True}
    if topics.queries_words:
        students = {key: load_topic_model(folder.student(key))[0] for key in result.methods}
        entries["matches"] = {
            key: {client: _match(student, model) for client, (model, _) in teachers.items()}
            for key, student in students.items()
        }
    write_topics(folder, baselines, **entries)


def has_baselines(scenario: TopicScenario, folder: RunDirectory) -> bool:
    """Return whether a seed's result includes the teachers and every baseline of the scenario."""
    names = set(scenario.topics.effective_baselines)
    if not folder.result.is_file() or not names <= set(read_result(folder).baselines):
        return False
    return _HAS_TEACHERS in read_json(folder.root / TOPICS_FILE)


def _load_teachers(
    topics: TopicsConfig, folder: RunDirectory, vocabulary: Vocabulary
) -> dict[str, tuple[TopicModel, TopicModelSettings]]:
    """Load the latest model of each simulated client that has one, with its settings."""
    teachers = {}
    for index, client in enumerate(folder.read_manifest().clients):
        saved = folder.client(index).glob(f"topics/{vocabulary.id[:12]}-*/model")
        by_round = {int(path.parent.name.rpartition("-")[2]): path for path in saved}
        if by_round:
            settings = resolve_teacher(topics, topics.teacher.for_client(index, client))
            teachers[client] = load_topic_model(by_round[max(by_round)])[0], settings
    return teachers


def _match(student: TopicModel, teacher: TopicModel) -> dict[str, Any]:
    """Return 1 − Hellinger distance of all topics, shape (student's topics, teacher's topics)."""
    first, second = (
        np.asarray(softmax(topic_word_scores(model)), np.float64) for model in (student, teacher)
    )
    return {"similarity": np.round(1 - hellinger(first, second), 4).tolist()}


@dataclass(frozen=True)
class BaselineTrainer:
    """Train and evaluate baselines on the pooled private documents of a simulation.

    ``texts`` maps the splits ``"private"``, ``"transfer"`` and ``"test"`` to their documents.
    """

    topics: TopicsConfig
    seed: int
    folder: RunDirectory
    vocabulary: Vocabulary
    scorer: TopicScorer
    texts: Mapping[str, Sequence[str]]

    @single_thread()
    def evaluate_cached(self, name: TopicBaseline, method: TopicMethod) -> dict[str, Any]:
        """Return a baseline's metrics from the cache, or else :meth:`train_and_evaluate` it."""
        root = self.folder.root
        files = [
            self.folder.public,
            self.folder.test_labels,
            root / REFERENCE_FILE,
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
            settings = replace(resolve_student(self.topics), inputs="bow")
            private = self.vocabulary.to_bow(self.texts["private"])
            lda = fit_lda(
                private, settings.num_topics, seed=derive_seed(self.seed, "server", 0, name)
            )
            return self.scorer.score(lda, settings)
        settings = teacher_settings(self.topics.teacher, self.topics.encoder)
        teacher = self._train(settings, "private", "pooled")
        if name == "centralized-teacher":
            return self.scorer.score(teacher, settings)
        mean, log_variance = infer_posterior(teacher, self._documents(settings, "transfer"))
        words = word_distributions(
            teacher,
            mean,
            log_variance,
            samples=NUM_POSTERIOR_SAMPLES,
            seed=self.seed,
            temperature=method.temperature,
            normalized=method.soft_label == "bn",
        )
        targets = TopicTargets(torch.from_numpy(words))
        loss = StudentObjective(
            targets, TopicMethod(alpha=method.alpha, temperature=method.temperature)
        )
        settings = student_settings(self.topics.student, self.topics.encoder)
        return self.scorer.score(self._train(settings, "transfer", "topic student", loss), settings)

    def _train(
        self,
        settings: TopicModelSettings,
        split: str,
        purpose: str,
        objective: Objective = negative_elbo,
    ) -> TopicNetwork:
        """Train a baseline topic model on a data split, with a seed derived from ``purpose``."""
        documents = self._documents(settings, split)
        network, _ = train_model(
            settings,
            documents,
            seed=derive_seed(self.seed, "server", 0, purpose),
            objective=objective,
            progress=purpose,
        )
        return network

    def _documents(self, settings: TopicModelSettings, split: str) -> DocumentInputs:
        if split != "private":
            return self.scorer.documents(settings, split)
        bags = self.vocabulary.to_bow(self.texts[split])
        public = self.texts["transfer"]
        parts = [
            load_embeddings(
                settings, client, split, read_rows(client / "private.jsonl")["text"], public
            )
            for client in sorted(self.folder.clients.iterdir())
        ]
        embedded = [part for part in parts if part is not None]
        return DocumentInputs(bags, np.concatenate(embedded) if embedded else None)


def _build_trainer(topics: TopicsConfig, seed: int, folder: RunDirectory) -> BaselineTrainer:
    clients = sorted(folder.clients.iterdir())
    texts = {
        "private": [text for path in clients for text in read_rows(path / "private.jsonl")["text"]],
        "transfer": folder.public_inputs("transfer"),
        "test": folder.public_inputs("test"),
    }
    vocabulary = Vocabulary(tuple(read_json(folder.topics_checkpoint(0))["vocabulary"]))
    scorer = TopicScorer(folder, vocabulary, cross_validates=topics.queries_words)
    return BaselineTrainer(topics, seed, folder, vocabulary, scorer, texts)

"""Evaluate any topic model of a run in the same way: students, teachers, controls and baselines."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import LinearSVC

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_arrays, read_json, read_rows, write_json
from fedkd.errors import DataError
from fedkd.federation.run_directory import RunDirectory
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.metrics.diversity import top_words
from fedkd.topics.metrics.evaluation import TopicEvaluator
from fedkd.topics.model.factory import count_parameters, load_embeddings
from fedkd.topics.model.inference import (
    TopicModel,
    evaluate_likelihood,
    infer_proportions,
    topic_word_scores,
)
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.settings import TopicModelSettings

REFERENCE_FILE = "reference.jsonl"  # the documents on which coherence is computed
TOPICS_FILE = "topics.json"
NUM_FOLDS = 5


@dataclass(frozen=True)
class TopicScorer:
    """Computes the metrics of topic models from the server's documents.

    Attributes:
        folder: Run directory of one seed.
        vocabulary: The shared vocabulary.
        cross_validates: Whether downstream accuracy is cross-validated on the test documents.
            Otherwise, its classifier is trained on the public documents.
    """

    folder: RunDirectory
    vocabulary: Vocabulary
    cross_validates: bool

    @cached_property
    def evaluator(self) -> TopicEvaluator:
        """Coherence on the reference corpus. A server without documents has none."""
        texts = read_rows(self.folder.root / REFERENCE_FILE).get("text", [""])
        return TopicEvaluator.from_texts(texts, self.vocabulary.words)

    def documents(self, settings: TopicModelSettings, split: str) -> DocumentInputs:
        """Encode the "transfer" or "test" documents as a model's inputs."""
        texts = self.folder.public_inputs(split)
        public = self.folder.public_inputs("transfer")
        vectors = load_embeddings(settings, self.folder.public, split, texts, public)
        return DocumentInputs(self.vocabulary.to_bow(texts), vectors)

    def score(self, model: TopicModel, settings: TopicModelSettings) -> dict[str, Any]:
        """Return a model's topics, their quality, its size and its metrics on test documents."""
        parameters = count_parameters(settings, model, self.folder.public_inputs("transfer"))
        by_beta = self.evaluator.evaluate(top_words(topic_word_scores(model, raw=True)))
        metrics = self.evaluator.evaluate(top_words(topic_word_scores(model))) | {
            "npmi_raw": by_beta["npmi"],
            "parameters": parameters,
            "num_parameters": parameters["built"],
        }
        if not self._has_test_set:
            return metrics
        test = self.documents(settings, "test")
        likelihood = evaluate_likelihood(model, test)
        if not likelihood.num_tokens.any():
            return metrics
        owners = read_arrays(self.folder.test_labels)["client"]
        masks = {name: owners == i for i, name in enumerate(self.folder.read_manifest().clients)}
        return metrics | {
            "perplexity": likelihood.perplexity(),
            "clients": {
                client: {"perplexity": likelihood.perplexity(mask)}
                for client, mask in masks.items()
                if likelihood.num_tokens[mask].sum()
            },
            "accuracy": self._accuracy(model, settings, test),
        }

    @property
    def _has_test_set(self) -> bool:
        return bool(len(self.folder.public_inputs("test")))

    def _accuracy(
        self, model: TopicModel, settings: TopicModelSettings, test: DocumentInputs
    ) -> float | None:
        """Return the accuracy of a linear classifier on topic proportions, if there are labels."""
        labels = read_arrays(self.folder.test_labels)
        theta = infer_proportions(model, test)
        try:
            if self.cross_validates:
                return cross_validated_accuracy(theta, labels["test"].astype(np.int64))
            train = infer_proportions(model, self.documents(settings, "transfer"))
            splits = np.repeat(["train", "test"], [len(train), len(theta)])
            y_true = np.concatenate([labels["transfer"], labels["test"]]).astype(np.int64)
            return downstream_accuracy(np.concatenate([train, theta]), y_true, splits)
        except DataError:
            return None


def write_topics(
    folder: RunDirectory, models: Mapping[str, Mapping[str, Any]], **entries: object
) -> None:
    """Add the models' top words and NPMI by topic, and set further entries, in ``topics.json``."""
    file = folder.root / TOPICS_FILE
    values = read_json(file) if file.is_file() else {"topics": {}, "npmi": {}}
    for name, metrics in models.items():
        values["topics"][name] = metrics["topics"]
        values["npmi"][name] = metrics["npmi_by_topic"]
    write_json(file, values | entries)


def downstream_accuracy(theta: Float64Array, labels: Int64Array, splits: NDArray[np.str_]) -> float:
    """Return the test accuracy of a linear SVM trained on standardized topic proportions.

    Args:
        theta: Topic proportions, shape (num_docs, num_topics).
        labels: Class indices, shape (num_docs,). Documents labeled -1 are ignored.
        splits: 'train' or 'test' for each document, shape (num_docs,).

    Raises:
        DataError: If there are fewer than two training classes or no labeled test documents.
    """
    train, test = ((splits == name) & (labels >= 0) for name in ("train", "test"))
    if not test.any() or len(np.unique(labels[train])) < 2:
        raise DataError(
            "$key must cover two training classes and at least one test document.", key="labels"
        )
    classifier = make_pipeline(StandardScaler(), LinearSVC(random_state=0, dual=False))
    classifier.fit(theta[train], labels[train])
    return float(classifier.score(theta[test], labels[test]))


def cross_validated_accuracy(theta: Float64Array, labels: Int64Array) -> float:
    """Return the five-fold cross-validated :func:`downstream_accuracy`, on fixed random folds.

    Args:
        theta: Topic proportions, shape (num_docs, num_topics).
        labels: Class indices, shape (num_docs,).

    Raises:
        DataError: If a fold is empty or leaves fewer than two classes to train on.
    """
    folds = np.random.default_rng(0).permutation(len(labels)) % NUM_FOLDS
    splits = (np.where(folds == fold, "test", "train") for fold in range(NUM_FOLDS))
    return float(np.mean([downstream_accuracy(theta, labels, split) for split in splits]))

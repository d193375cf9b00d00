"""Train, query and evaluate a client's topic model.

The steps of a topic algorithm reach this teacher as ``site.topic_model``. It is trained on the
private documents with the vocabulary that the server sends, and is then queried with public
documents or with single words. :mod:`fedkd.topics` has the models and the mathematics.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays, read_json, write_arrays, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.cache.keys import digest
from fedkd.errors import ReleaseError, rescope_error_key
from fedkd.federation.privacy.policy import check_topic_policy
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.protocol.topic_encoding import pack_words
from fedkd.federation.protocol.word_counts import release_word_counts
from fedkd.federation.topics.topic_client_config import TopicClientConfig, read_topic_client_config
from fedkd.federation.topics.topic_predictions import NamedArrays, predict_for_query
from fedkd.models.determinism import single_thread
from fedkd.models.training.checkpoints import checkpointing
from fedkd.models.training.rare_features import common_terms
from fedkd.topics.config import NUM_POSTERIOR_SAMPLES
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicQuery
from fedkd.topics.model.factory import load_embeddings
from fedkd.topics.model.files import load_topic_model, load_topic_network, save_topic_model
from fedkd.topics.model.inference import evaluate_likelihood
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.settings import TopicModelSettings, embeddings_filename, teacher_settings
from fedkd.topics.teachers import FitTeacher
from fedkd.topics.word_queries import assign_words, word_query_responses

from ..client import Client


@dataclass(frozen=True)
class TopicClient:
    """Implements :class:`fedkd.federation.topics.topic_interface.LocalTopicModel`.

    Documents are tokenized by whitespace. Models and predictions are cached under ``topics/``.
    """

    client: Client
    config: TopicClientConfig
    round: int = 0

    def count_words(self) -> NamedArrays:
        """Return the frequent words of the private documents, with their document frequencies."""
        words = self.config.vocabulary
        texts = [] if words.strategy == "public" else self.client.inputs("private")
        counts = release_word_counts(texts, min_df=words.min_client_df)
        frequencies = np.array(list(counts.values()), np.uint32)
        return {"words": pack_words(tuple(counts)), "frequencies": frequencies}

    def train(self, vocabulary: Vocabulary, fit: FitTeacher, *arguments: Float64Array) -> Metrics:
        """Fit and save the round's model, unless it is saved, and return its metrics."""
        folder = self._folder(vocabulary)
        config = self.client.config
        settings = self._settings

        def fit_and_save() -> Metrics:
            title = f"teacher {config.name}"
            with checkpointing(self.client.folder, lambda: digest(key)):
                model, metrics = fit(settings, documents, *arguments, seed=seed, progress=title)
            if model is not None:
                save_topic_model(model, folder / "model", vocabulary.words, settings.encoder)
            return {"num_samples": config.declared_samples or len(documents), **metrics}

        if not (folder / "metrics.json").is_file():
            with rescope_error_key("model", "topics.teacher"):
                documents = self._training_documents(vocabulary)
                seed = derive_seed(config.seed, config.name, self.round, "topics")
                key = [settings, documents, vocabulary.id, seed, fit.__name__, *arguments]
                metrics = self.client.cache.run("teachers", key, folder, ["model"], fit_and_save)
            write_json(folder / "metrics.json", metrics)
        return dict(read_json(folder / "metrics.json"))

    def predict(self, vocabulary: Vocabulary, query: TopicQuery) -> tuple[NamedArrays, NamedArrays]:
        """Return the model's summary of the public documents, and its outputs for each."""
        folder = self._folder(vocabulary)
        public = self.client.inputs("transfer")
        files = [folder / f"{part}-{query.name}.npz" for part in ("summary", "rows")]
        upload = self.config.upload
        config = self.client.config

        def predict() -> None:
            summary, predictions = predict_for_query(
                load_topic_network(folder / "model"),
                self._documents("transfer", public, vocabulary),
                query,
                samples=NUM_POSTERIOR_SAMPLES,
                top_k=upload.effective_top_k,
                seed=derive_seed(config.seed, config.name, 0, query.name),
            )
            write_arrays(files[0], summary)
            write_arrays(files[1], predictions)

        vectors = self.client.public_folder / embeddings_filename(
            "transfer", self._settings.encoder
        )
        key = [folder / "model", public, vectors, query, upload, config.seed, config.name]
        outputs = [file.name for file in files]
        self.client.cache.run("predictions", key, folder, outputs, predict)
        return read_arrays(files[0]), read_arrays(files[1])

    def frequent_words(self) -> dict[str, int]:
        """Return the exact document frequency of every word that is not too rare to release."""
        min_df = max(self.config.vocabulary.min_client_df, self.client.min_document_frequency)
        return release_word_counts(self.client.inputs("private"), min_df=min_df)

    def query_words(self, vocabulary: Vocabulary) -> Float64Array:
        """Query the teacher with every word, shape (vocab_size, vocab_size).

        The responses sum to the number of documents times the fraction of their words that are in
        the vocabulary and not rare. A client with few documents or shared words has a low weight.
        """
        folder = self._folder(vocabulary)
        if not (folder / "metrics.json").is_file():
            raise ReleaseError("No topic model was trained for this $key.", key="vocabulary")
        model = load_topic_model(folder / "model")[0] if (folder / "model").is_dir() else None
        texts = self.client.inputs("private")
        counts = np.asarray(vocabulary.to_bow(texts).sum(axis=0), np.float64)
        frequent = self.frequent_words()
        is_frequent = np.array([word in frequent for word in vocabulary.words])
        num_tokens = max(1, sum(len(text.split()) for text in texts))
        weights = counts * is_frequent * (self.client.num_teacher_samples or 0) / num_tokens
        with single_thread():
            return word_query_responses(assign_words(model, weights), weights)

    def evaluate(self, vocabulary: Vocabulary) -> Metrics:
        """Report the topic model's test set log-likelihoods."""
        network = load_topic_network(self._folder(vocabulary) / "model")
        metrics: Metrics = {}
        for name, prefix in (("test", ""), ("own-test", "local_")):
            texts = self.client.inputs(name)
            if texts:
                likelihood = evaluate_likelihood(network, self._documents(name, texts, vocabulary))
                metrics[f"{prefix}log_likelihood"] = float(likelihood.log_likelihood.sum())
                metrics[f"{prefix}num_tokens"] = float(likelihood.num_tokens.sum())
        return metrics

    @property
    def _settings(self) -> TopicModelSettings:
        return teacher_settings(self.config.model, self.config.encoder)

    def _training_documents(self, vocabulary: Vocabulary) -> DocumentInputs:
        """Return the private documents, without rare words in their bags of words.

        The server could otherwise put a rare word in the vocabulary, and see from the model's
        outputs whether anyone at this client uses it.
        """
        data = self.client.load_private_data("private")
        words = [text.split() for text in data["inputs"]]
        common = common_terms(words, self.client.min_document_frequency, data.get("group", ()))
        texts = [" ".join(word for word in row if word in common) for row in words]
        documents = self._documents("private", data["inputs"], vocabulary)
        return replace(documents, bags=vocabulary.to_bow(texts))

    def _documents(self, name: str, texts: Sequence[str], vocabulary: Vocabulary) -> DocumentInputs:
        private = name in ("private", "own-test")
        is_own = private or self.client.config.deployed
        folder = self.client.teacher_dir if is_own else self.client.public_folder
        embeddings = load_embeddings(
            self._settings, folder, name, texts, self.client.inputs("transfer")
        )
        return DocumentInputs(vocabulary.to_bow(texts), embeddings)

    def _folder(self, vocabulary: Vocabulary) -> Path:
        root = self.client.folder if self.round else self.client.teacher_dir
        return root / "topics" / f"{vocabulary.id[:12]}-{self.round}"


def load_topic_client(client: Client, index: int = 0) -> TopicClient:
    """Load a client's topic model of a round, rejecting policies that require a mechanism."""
    check_topic_policy(client.policy)
    return TopicClient(client, read_topic_client_config(client.folder), index)

"""Train, query and evaluate a client's topic model."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
from pydantic import ValidationError

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays, read_json, write_arrays, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.laplace_threshold import NAME, UNIT, WordNoise
from fedkd.federation.privacy.policy import check_topic_policy
from fedkd.federation.protocol.client_config import read_allowed_queries
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.protocol.release import PrivacyCost, Release, RowRange
from fedkd.federation.releases.topics import TopicOutputs, TopicSummary, WordCounts
from fedkd.federation.topics.client_config import (
    TopicClientConfig,
    read_topic_client_config,
)
from fedkd.federation.topics.encoding import MAX_VOCAB_SIZE, decode_beta, pack_words
from fedkd.federation.topics.predictions import NamedArrays, predict_for_query
from fedkd.federation.topics.vocabulary import release_word_counts
from fedkd.models.determinism import single_thread
from fedkd.models.training.rare_features import common_terms
from fedkd.topics.config import MAX_QUERIED_WORDS
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicQuery
from fedkd.topics.model.factory import fit_topic_model, load_embeddings, train_model
from fedkd.topics.model.files import load_topic_model, load_topic_network, save_topic_model
from fedkd.topics.model.inference import evaluate_likelihood
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import TopicModelSettings, embeddings_filename, teacher_settings
from fedkd.topics.word_queries import affordable_topics, assign_words, word_query_responses

from ..client import Client

MAX_VOCABULARIES = 3  # Per configuration and seed in a deployment.


@dataclass(frozen=True)
class TopicClient:
    """Request handlers for a client with a topic model over whitespace-tokenized documents.

    Models and predictions are cached under ``topics/``, so retries return identical bytes.
    """

    client: Client
    config: TopicClientConfig

    def release_word_counts(self, fields: Fields) -> Release:
        """Release the frequent words of the private documents, with their document frequencies.

        The release is empty if the vocabulary is built from public documents only. Raises
        :class:`PolicyError` if the policy requires DP but the configuration does not provide it.
        """
        public_id = str(fields["transfer_id"])
        self.client.check_public_set("transfer", public_id)
        texts = self.client.inputs("private")
        min_df = self.config.vocabulary.min_client_df
        mechanism = f"words in at least {min_df} private documents"
        cost = PrivacyCost()
        origin = ""
        settings: WordNoise | None = None
        if self.config.vocabulary.strategy == "public":
            texts = []
            mechanism = "no words (public vocabulary only)"
        else:
            settings = self._word_noise(self.client.num_teacher_samples or 0)

        def count(stream: NoiseStream | None = None) -> NamedArrays:
            noise = (settings, stream) if settings and stream else None
            counts = release_word_counts(texts, min_df=min_df, noise=noise)
            frequencies = np.array(list(counts.values()), np.uint32)
            return {"words": pack_words(tuple(counts)), "frequencies": frequencies}

        if settings is None:
            arrays = count()
        else:
            purpose = f"({settings.stream_id}, {min_df})"
            arrays, origin = self.client.release_once("vocabulary", purpose, count)
            threshold = max(min_df, settings.threshold)
            parameters = asdict(settings) | {"threshold": threshold}
            cost = PrivacyCost(NAME, parameters, UNIT, event=settings.event.to_dict())
            mechanism = (
                f"words with a noisy count of at least {threshold:.4g} private documents, Laplace "
                f"noise of scale {settings.max_words_per_doc / settings.epsilon:g}"
            )
        return Release(
            WordCounts.kind,
            arrays,
            transfer_id=public_id,
            label_id=self.client.label_id,
            row_range=(0, 0),
            mechanism=mechanism,
            privacy_cost=cost,
            origin=origin,
        )

    def train(self, fields: Fields) -> Metrics:
        """Train the round 0 topic model on the shared vocabulary, unless it is already saved.

        Raises:
            ReleaseError: If the vocabulary does not match its announced hash.
            DataError: If too few private documents or words remain with this vocabulary.
        """
        if int(fields["round"]) or "beta" in fields:
            raise ReleaseError("Initial training needs $key 0 and no student topics.", key="round")
        return self._train(fields)

    def learn_from_consensus(self, fields: Fields) -> Metrics:
        """Train a later round's local topic model, initialized from the server's student topics.

        Earlier local models are not used, so a client that missed a round can rejoin.
        """
        self.client.check_codistillation(int(fields["round"]))
        return self._train(fields)

    def frequent_words(self) -> dict[str, int]:
        """Return the exact document frequency of every word that is not too rare to release.

        Raises:
            PolicyError: If the word counts must have noise.
        """
        if self._word_noise(self.client.num_teacher_samples or 0):
            raise PolicyError("Masked word counts have no noise.", key="topics.vocabulary.epsilon")
        return self._frequent_words()

    def query_words(self, vocabulary: Vocabulary) -> Float64Array:
        """Query the teacher with every word, shape (vocab_size, vocab_size).

        The responses sum to the number of documents times the fraction of their words that are in
        the vocabulary and not rare. A client with few documents or shared words has a low weight.
        """
        folder = self._round_folder({"vocabulary_id": vocabulary.id, "round": 0})
        _check_trained(folder)
        model = load_topic_model(folder / "model")[0] if (folder / "model").is_dir() else None
        texts = self.client.inputs("private")
        counts = np.asarray(vocabulary.to_bow(texts).sum(axis=0), np.float64)
        frequent = self._frequent_words()
        is_frequent = np.array([word in frequent for word in vocabulary.words])
        num_tokens = max(1, sum(len(text.split()) for text in texts))
        weights = counts * is_frequent * (self.client.num_teacher_samples or 0) / num_tokens
        with single_thread():
            return word_query_responses(assign_words(model, weights), weights)

    def release_summary(self, fields: Fields) -> Release:
        """Release the mean word distribution and each topic's top words and proportion."""
        public = self.client.check_public_set("transfer", str(fields["transfer_id"]))
        summary, _ = self._predict(fields, public)
        row_range = (0, len(public))
        return _release(
            TopicSummary.kind, summary, fields, row_range, "means over public documents"
        )

    def release_predictions(self, fields: Fields) -> Release:
        """Release topic posteriors and word distributions for a chunk of public documents."""
        start = int(fields["start"])
        stop = int(fields["stop"])
        public = self.client.check_public_set("transfer", str(fields["transfer_id"]), (start, stop))
        _, arrays = self._predict(fields, public)
        chunk = {name: np.ascontiguousarray(array[start:stop]) for name, array in arrays.items()}
        upload = self.config.upload
        form = "dense" if upload.encoding == "dense" else f"top {upload.top_k} words and remainder"
        mechanism = f"word distributions ({form}) at temperature {fields['temperature']}"
        return _release(TopicOutputs.kind, chunk, fields, (start, stop), mechanism)

    def evaluate(self, fields: Fields) -> Metrics:
        """Report the topic model's test set log-likelihoods."""
        folder = self._round_folder(fields)
        network, words = self._load_network(folder)
        metrics: Metrics = {}
        for name, prefix in (("test", ""), ("own-test", "local_")):
            texts = self.client.inputs(name)
            if texts:
                with single_thread():
                    documents = self._documents(name, texts, Vocabulary(words))
                    likelihood = evaluate_likelihood(network, documents)
                metrics[f"{prefix}log_likelihood"] = float(likelihood.log_likelihood.sum())
                metrics[f"{prefix}num_tokens"] = float(likelihood.num_tokens.sum())
        return metrics

    @property
    def _settings(self) -> TopicModelSettings:
        return teacher_settings(self.config.model, self.config.encoder)

    def _frequent_words(self) -> dict[str, int]:
        min_df = max(self.config.vocabulary.min_client_df, self.client.min_document_frequency)
        return release_word_counts(self.client.inputs("private"), min_df=min_df)

    def _load_network(self, folder: Path) -> tuple[TopicNetwork, tuple[str, ...]]:
        """Load the teacher to run it on documents."""
        self._check_document_queries()
        _check_trained(folder)
        return load_topic_network(folder / "model")

    def _check_document_queries(self) -> None:
        if self.config.queries_words:
            raise PolicyError("This client only serves word queries.", key="topics.queries")

    def _train(self, fields: Fields) -> Metrics:
        vocabulary = Vocabulary(tuple(str(fields["vocabulary"]).split("\n")))
        if vocabulary.id != fields["vocabulary_id"]:
            raise ReleaseError("$key does not match the vocabulary's hash.", key="vocabulary_id")
        limit = MAX_QUERIED_WORDS if self.config.queries_words else MAX_VOCAB_SIZE
        if len(vocabulary.words) > limit:  # Each word adds hundreds of parameters.
            raise ReleaseError(f"$key has more than {limit} words.", key="vocabulary")
        if len(set(vocabulary.words)) < len(vocabulary.words):
            raise ReleaseError("$key repeats a word.", key="vocabulary")
        folder = self._round_folder(fields)
        if not (folder / "metrics.json").is_file():
            self._check_vocabularies(folder)
            with single_thread():
                documents = self._training_documents(vocabulary)
                key = [self._settings, documents, vocabulary.id, fields.get("beta")]
                key += [self.client.config.seed, self.client.config.name, fields["round"]]
                key += [self.config.queries_words]
                fit = partial(self._fit, documents, vocabulary, folder, fields)
                if self.config.queries_words:
                    fit = partial(self._fit_for_words, documents, vocabulary, folder)
                metrics = self.client.cache.run("teachers", key, folder, ["model"], fit)
            write_json(folder / "metrics.json", metrics)
        return dict(read_json(folder / "metrics.json"))

    def _training_documents(self, vocabulary: Vocabulary) -> DocumentInputs:
        """Return the private documents without rare words, which the server could ask about."""
        data = self.client.load_private_data("private")
        words = [text.split() for text in data["inputs"]]
        common = common_terms(words, self.client.min_document_frequency, data.get("group", ()))
        texts = [" ".join(word for word in row if word in common) for row in words]
        documents = self._documents("private", data["inputs"], vocabulary)
        return replace(documents, bags=vocabulary.to_bow(texts))

    def _check_vocabularies(self, folder: Path) -> None:
        """Limit the number of distinct vocabularies that a deployed client trains on.

        Training reveals how many documents contain any vocabulary word, so unlimited attempts would
        let the server reconstruct documents. A few are allowed for restarts after client dropouts.
        """
        if not self.client.config.deployed:
            return
        folder = self.client.folder / "topics" / folder.name  # Count per job, not per teacher.
        seen = {file.name.partition("-")[0] for file in folder.parent.glob("*-*")}
        if len(seen | {folder.name.partition("-")[0]}) > MAX_VOCABULARIES:
            raise PolicyError(
                f"This client trains on at most {MAX_VOCABULARIES} different vocabularies per run.",
                key="vocabulary",
                hint="Submit a new job.",
            )
        folder.mkdir(parents=True, exist_ok=True)

    def _word_noise(self, num_documents: int) -> WordNoise | None:
        """Return the vocabulary's DP settings, if any, after checking them against the policy."""
        settings = self.config.vocabulary
        limit = self.client.policy.vocabulary_epsilon
        if settings.epsilon is None:
            if limit is not None:
                raise PolicyError(
                    f"The client's `vocabulary_epsilon` requires $key to be at most {limit:g}.",
                    key="topics.vocabulary.epsilon",
                )
            return None
        if settings.delta * num_documents >= 1:
            raise PolicyError(
                "$key is $value, but it must be below 1 / (number of private documents).",
                key="topics.vocabulary.delta",
                value=settings.delta,
            )
        return WordNoise(settings.epsilon, settings.delta, settings.max_words_per_doc)

    def _fit_for_words(
        self, documents: DocumentInputs, vocabulary: Vocabulary, folder: Path
    ) -> Metrics:
        """Train and save a model with as many topics as the documents support, if that is two.

        No data makes this fail, and the reply is public, so only the word queries reveal anything.
        """
        config = self.client.config
        num_topics = affordable_topics(documents.bags, self._settings.num_topics)
        if num_topics >= 2:
            settings = replace(self._settings, num_topics=num_topics)
            seed = derive_seed(config.seed, config.name, 0, "topics")
            title = f"teacher {config.name}"
            model = fit_topic_model(settings, documents, seed=seed, progress=title)
            save_topic_model(model, folder / "model", vocabulary.words, settings.encoder)
        return {"num_samples": config.declared_samples or len(documents)}

    def _fit(
        self, documents: DocumentInputs, vocabulary: Vocabulary, folder: Path, fields: Fields
    ) -> Metrics:
        """Train and save the topic model, and return the metrics to send to the server."""
        config = self.client.config
        beta = None
        if "beta" in fields:
            beta = decode_beta(str(fields["beta"]), len(vocabulary.words))
        network, history = train_model(
            self._settings,
            documents,
            seed=derive_seed(config.seed, config.name, int(fields["round"]), "topics"),
            support=np.asarray(documents.bags.sum(axis=0)) > 0,
            beta=beta,
            progress=f"teacher {config.name}",
        )
        save_topic_model(network, folder / "model", vocabulary.words, self._settings.encoder)
        return {
            "num_samples": self.client.config.declared_samples or len(documents),
            "num_empty_docs": int((np.diff(documents.bags.indptr) == 0).sum()),
            "num_topics": self._settings.num_topics,
            "vocab_size": int(network.support.sum()),
            **history[-1],
        }

    def _predict(self, fields: Fields, public: Sequence[str]) -> tuple[NamedArrays, NamedArrays]:
        """Return the topic model's corpus-level statistics and per-document outputs (cached)."""
        self._check_document_queries()
        folder = self._round_folder(fields)
        query = _read_query(fields)
        if self.client.config.deployed:
            allowed = read_allowed_queries(self.client.folder)
            if query.model_dump() not in allowed:
                raise ReleaseError("The approved scenario forbids this topic output.", key="query")
        files = [folder / f"{part}-{query.name}.npz" for part in ("summary", "rows")]
        upload = self.config.upload
        config = self.client.config

        def predict() -> None:
            network, words = self._load_network(folder)
            with single_thread():
                summary, predictions = predict_for_query(
                    network,
                    self._documents("transfer", public, Vocabulary(words)),
                    query,
                    samples=upload.num_posterior_samples,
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

    def _documents(self, name: str, texts: Sequence[str], vocabulary: Vocabulary) -> DocumentInputs:
        private = name in ("private", "own-test")
        is_own = private or self.client.config.deployed
        folder = self.client.teacher_dir if is_own else self.client.public_folder
        embeddings = load_embeddings(
            self._settings, folder, name, texts, self.client.inputs("transfer")
        )
        return DocumentInputs(vocabulary.to_bow(texts), embeddings)

    def _round_folder(self, fields: Fields) -> Path:
        vocabulary_id = str(fields["vocabulary_id"])
        round_index = int(fields["round"])
        if not vocabulary_id.isalnum():
            raise ReleaseError("$key must be a hash.", key="vocabulary_id", value=vocabulary_id)
        root = self.client.folder if round_index else self.client.teacher_dir
        return root / "topics" / f"{vocabulary_id[:12]}-{round_index}"


def load_topic_client(client: Client) -> TopicClient:
    """Load a client's topic configuration, rejecting policies that require a privacy mechanism."""
    check_topic_policy(client.policy)
    return TopicClient(client, read_topic_client_config(client.folder))


def _check_trained(folder: Path) -> None:
    if not (folder / "metrics.json").is_file():
        raise ReleaseError("No topic model was trained for this vocabulary and round.", key="round")


def _read_query(fields: Fields) -> TopicQuery:
    values = {name: fields[name] for name in ("temperature", "soft_label")}
    try:
        return TopicQuery.model_validate(values)
    except ValidationError as error:
        raise ReleaseError("Invalid topic query $value.", key="query", value=values) from error


def _release(
    kind: str, arrays: NamedArrays, fields: Fields, row_range: RowRange, mechanism: str
) -> Release:
    return Release(
        kind,
        arrays,
        transfer_id=str(fields["transfer_id"]),
        label_id=str(fields["vocabulary_id"]),
        row_range=row_range,
        mechanism=mechanism,
    )

"""A client with a topic model: what it does when it is asked."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np
from pydantic import ValidationError

from fedkd._utils.files import hash_directory, read_arrays, read_json, write_arrays, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.errors import PolicyError, expected, rejected
from fedkd.models.determinism import single_thread
from fedkd.privacy.laplace_threshold import NAME, UNIT
from fedkd.privacy.policy import check_accepts
from fedkd.protocol.messages import Fields, Metrics
from fedkd.protocol.release import PrivacyCost, Release, ReleaseKind, RowRange, fingerprint
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicQuery, check_topic_policy
from fedkd.topics.model.factory import load_embeddings, train_model
from fedkd.topics.model.files import load_topic_model, save_topic_model
from fedkd.topics.model.inference import evaluate_likelihood
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import TopicModelSettings, teacher_settings
from fedkd.topics.protocol.client_config import (
    ALLOWED_QUERIES_FILE,
    TopicClientConfig,
    read_topic_client_config,
)
from fedkd.topics.protocol.encoding import MAX_VOCAB_SIZE, decode_beta
from fedkd.topics.protocol.predictions import NamedArrays, predict_for_query
from fedkd.topics.protocol.vocabulary import WordNoise, pack_words, release_word_counts

from ..client import Client

MAX_VOCABULARIES = 3  # of a configuration and seed, at a real client


@dataclass(frozen=True)
class TopicClient:
    """A client whose private texts are words with blanks between them.

    Models and answers are kept under ``topics/`` in the client's folder, so that a request that
    comes again gets the same bytes.
    """

    client: Client
    config: TopicClientConfig

    def release_word_counts(self, fields: Fields) -> Release:
        """Release the words that enough of the private documents hold, with their counts.

        There are none where the public documents alone decide about words.

        Raises :class:`PolicyError` where the policy wants a guarantee that the configuration does
        not give.
        """
        public_id = str(fields["transfer_id"])
        self.client.check_public_set("transfer", public_id)
        texts, least = self.client.texts("private"), self.config.vocabulary.min_client_df
        mechanism, noise, cost = f"words in at least {least} private documents", None, PrivacyCost()
        origin = ""
        settings: WordNoise | None = None
        if self.config.vocabulary.strategy == "public":
            texts, mechanism = [], "no words, as only those of public documents count"
        else:
            settings = self._word_noise(len(texts))
        if settings is not None:
            # Other documents or another threshold must never meet the same noise.
            purpose = f"({settings.stream_id}, {least}, {fingerprint(texts)!r})"
            stream = self.client.noise_key.stream("vocabulary", purpose)
            noise, origin = (settings, stream), self.client.get_noise_origin(stream)
            threshold = max(least, settings.threshold)
            parameters = asdict(settings) | {"threshold": threshold}
            cost = PrivacyCost(NAME, parameters, UNIT, event=settings.event.to_dict())
            mechanism = (
                f"words with a noisy count of at least {threshold:.4g} private documents, Laplace "
                f"noise of scale {settings.max_words_per_doc / settings.epsilon:g}"
            )
        counts = release_word_counts(texts, min_df=least, noise=noise)
        return Release(
            "statistic",
            {
                "words": pack_words(tuple(counts)),
                "frequencies": np.array(list(counts.values()), np.uint32),
            },
            transfer_id=public_id,
            label_id=self.client.label_id,
            row_range=(0, 0),
            mechanism=mechanism,
            privacy_cost=cost,
            origin=origin,
        )

    def train(self, fields: Fields) -> Metrics:
        """Train the client's own topic model on the agreed vocabulary, unless that was done before.

        Raises :class:`~fedkd.errors.ReleaseError` for a vocabulary that is not the one announced,
        and :class:`~fedkd.errors.DataError` where too few private documents or words are left on
        it.
        """
        if int(fields["round"]) or "beta" in fields:
            raise rejected("round", fields["round"], "be 0 for a model that begins without others")
        return self._train(fields)

    def learn_from_consensus(self, fields: Fields) -> Metrics:
        """Train the model of a later round, which begins with the first student's topics.

        Nothing of the client's earlier models enters it, so whoever missed a round begins the next
        one as all do. Raises what :meth:`train` does, and :class:`PolicyError` where the client
        takes no digest.
        """
        config, number = self.client.config, int(fields["round"])
        if config.rounds is None or not 0 < number < config.rounds.count:
            raise rejected("round", number, "be one that this client has agreed to")
        check_accepts(self.client.policy, "allow_codistillation", deployed=config.deployed)
        return self._train(fields)

    def release_summary(self, fields: Fields) -> Release:
        """Release the mean word distribution, the topics' first words and their shares."""
        public = self.client.check_public_set("transfer", str(fields["transfer_id"]))
        summary, _ = self._answers(fields, public)
        rows = (0, len(public))
        return _release("statistic", summary, fields, rows, "means over public documents")

    def release_predictions(self, fields: Fields) -> Release:
        """Release posteriors and word distributions of a block of the public documents."""
        start, stop = int(fields["start"]), int(fields["stop"])
        public = self.client.check_public_set("transfer", str(fields["transfer_id"]), (start, stop))
        _, answers = self._answers(fields, public)
        block = {name: np.ascontiguousarray(array[start:stop]) for name, array in answers.items()}
        upload = self.config.upload
        form = "whole" if upload.encoding == "dense" else f"{upload.top_k} words and a common rest"
        mechanism = f"word distributions ({form}) at temperature {fields['temperature']}"
        return _release("topics", block, fields, (start, stop), mechanism)

    def evaluate(self, fields: Fields) -> Metrics:
        """Return how well the model predicts held-out documents, and what encoding its answer cost.

        The held-out documents are everybody's, and the client's own (``own_``).
        """
        folder = self._round_folder(fields)
        network, words = _load_model(folder)
        error = folder / "upload-error.json"
        figures: Metrics = read_json(error) if error.is_file() else {}
        for name, prefix in (("test", ""), ("own-test", "local_")):
            texts = self.client.texts(name)
            if texts:
                with single_thread():
                    documents = self._documents(name, texts, Vocabulary(words))
                    likelihood = evaluate_likelihood(network, documents)
                figures[f"{prefix}log_likelihood"] = float(likelihood.log_likelihood.sum())
                figures[f"{prefix}num_tokens"] = float(likelihood.num_tokens.sum())
        return figures

    @property
    def _settings(self) -> TopicModelSettings:
        return teacher_settings(self.config.model, self.config.encoder)

    def _train(self, fields: Fields) -> Metrics:
        vocabulary = Vocabulary(tuple(str(fields["vocabulary"]).split("\n")))
        if vocabulary.id != fields["vocabulary_id"]:
            raise rejected("vocabulary_id", fields["vocabulary_id"], f"equal {vocabulary.id!r}")
        if len(vocabulary.words) > MAX_VOCAB_SIZE:  # the model has hundreds of weights for each
            raise rejected(
                "vocabulary", len(vocabulary.words), f"be at most {MAX_VOCAB_SIZE} words"
            )
        folder = self._round_folder(fields)
        if not (folder / "metrics.json").is_file():
            self._check_vocabularies(folder)
            with single_thread():
                write_json(folder / "metrics.json", self._fit(vocabulary, folder, fields))
        figures: Metrics = read_json(folder / "metrics.json")
        return figures

    def _check_vocabularies(self, folder: Path) -> None:
        """Raise where a real client is to train on yet another list of words.

        Each training tells how many documents hold any word of a list, so that whoever may try all
        lists can write the documents down. A run that lost clients may begin anew with others.
        """
        if not self.client.config.deployed:
            return
        lists = {file.name.partition("-")[0] for file in folder.parent.glob("*-*")}
        if len(lists | {folder.name.partition("-")[0]}) > MAX_VOCABULARIES:
            raise PolicyError(
                expected(
                    "vocabulary",
                    "another",
                    f"be one of the first {MAX_VOCABULARIES}",
                    "another seed or configuration",
                )
            )
        folder.mkdir(parents=True, exist_ok=True)

    def _word_noise(self, num_documents: int) -> WordNoise | None:
        """Return the noise that the configuration asks for; raise where the policy needs more."""
        settings, cap = self.config.vocabulary, self.client.policy.vocabulary_epsilon
        if settings.epsilon is None:
            if cap is not None:
                raise PolicyError(
                    expected(
                        "topics.vocabulary.epsilon",
                        None,
                        f"be given under the client's vocabulary_epsilon={cap:g}",
                        f"epsilon = {cap:g}",
                    )
                )
            return None
        if settings.delta * num_documents >= 1:
            raise PolicyError(
                expected(
                    "topics.vocabulary.delta",
                    settings.delta,
                    "be below 1 / documents of the client",
                    "delta = 1e-6",
                )
            )
        return WordNoise(settings.epsilon, settings.delta, settings.max_words_per_doc)

    def _fit(self, vocabulary: Vocabulary, folder: Path, fields: Fields) -> Metrics:
        """Train and save the model; return what the server learns of it."""
        texts, config = self.client.texts("private"), self.client.config
        documents = self._documents("private", texts, vocabulary)
        beta = None
        if "beta" in fields:
            beta = decode_beta(str(fields["beta"]), len(vocabulary.words))
        network, history = train_model(
            self._settings,
            documents.bags,
            documents.embeddings,
            seed=derive_seed(config.seed, config.name, int(fields["round"]), "topics"),
            support=np.asarray(documents.bags.sum(axis=0)) > 0,
            beta=beta,
            progress=f"teacher {config.name}",
        )
        save_topic_model(network, folder / "model", vocabulary.words, self._settings.encoder)
        return {
            "num_samples": len(texts),
            "num_empty_docs": int((np.diff(documents.bags.indptr) == 0).sum()),
            "num_topics": self._settings.num_topics,
            "vocab_size": int(network.support.sum()),
            **history.epochs[-1],
        }

    def _answers(self, fields: Fields, public: list[str]) -> tuple[NamedArrays, NamedArrays]:
        """Return summary and rows of the model's answer to a query, computed once for a model."""
        folder, query = self._round_folder(fields), _read_query(fields)
        if self.client.config.deployed:
            agreed = read_json(self.client.folder / ALLOWED_QUERIES_FILE)["queries"]
            if query.model_dump() not in agreed:
                raise rejected("query", query.name, "be one that the agreed scenario asks")
        digest = hash_directory(folder, "model")[:16]
        files = [folder / f"{part}-{query.name}-{digest}.npz" for part in ("summary", "rows")]
        if not all(file.is_file() for file in files):
            network, words = _load_model(folder)
            upload, config = self.config.upload, self.client.config
            with single_thread():
                summary, rows, error = predict_for_query(
                    network,
                    self._documents("transfer", public, Vocabulary(words)),
                    query,
                    samples=upload.num_posterior_samples,
                    top_k=None if upload.encoding == "dense" else upload.top_k,
                    seed=derive_seed(config.seed, config.name, 0, query.name),
                )
            write_arrays(files[0], summary)
            write_arrays(files[1], rows)
            write_json(folder / "upload-error.json", {f"upload_{k}": v for k, v in error.items()})
        return read_arrays(files[0]), read_arrays(files[1])

    def _documents(self, name: str, texts: list[str], vocabulary: Vocabulary) -> DocumentInputs:
        private = name in ("private", "own-test")
        folder = self.client.folder if private else self.client.public_folder
        vectors = load_embeddings(
            self._settings, folder, name, texts, self.client.texts("transfer")
        )
        return DocumentInputs(vocabulary.to_bow(texts), vectors)

    def _round_folder(self, fields: Fields) -> Path:
        vocabulary_id, round_ = str(fields["vocabulary_id"]), int(fields["round"])
        if not vocabulary_id.isalnum():
            raise rejected("vocabulary_id", vocabulary_id, "be a digest")
        return self.client.folder / "topics" / f"{vocabulary_id[:12]}-{round_}"


def load_topic_client(client: Client) -> TopicClient:
    """Return the client with the configuration of its topic model.

    Raises :class:`~fedkd.errors.DataError` where it has none, and :class:`PolicyError` where the
    client's policy names a mechanism.
    """
    check_topic_policy(client.policy)
    return TopicClient(client, read_topic_client_config(client.folder))


def _load_model(folder: Path) -> tuple[TopicNetwork, tuple[str, ...]]:
    if not (folder / "metrics.json").is_file():
        raise rejected("round", folder.name, "be one that train.topics was asked for")
    return load_topic_model(folder / "model")


def _read_query(fields: Fields) -> TopicQuery:
    values = fields["temperature"], fields["soft_label"]
    try:
        return TopicQuery.model_validate({"temperature": values[0], "soft_label": values[1]})
    except ValidationError as error:
        raise rejected("temperature, soft_label", values, "be a query") from error


def _release(
    kind: ReleaseKind, arrays: NamedArrays, fields: Fields, row_range: RowRange, mechanism: str
) -> Release:
    return Release(
        kind,
        arrays,
        transfer_id=str(fields["transfer_id"]),
        label_id=str(fields["vocabulary_id"]),
        row_range=row_range,
        mechanism=mechanism,
    )

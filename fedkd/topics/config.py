"""The ``[topics]`` table: federated distillation of topic models."""

from __future__ import annotations

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from fedkd.config import (
    BaseConfig,
    Fraction,
    OverrideConfig,
    PositiveFloat,
    PositiveInt,
    apply_overrides,
)
from fedkd.errors import ScenarioError

TopicBaseline = Literal["lda", "centralized-teacher", "centralized"]
# Strict types, because 1 means one document and 1.0 means all documents.
_DocCount = Annotated[int, Field(ge=1, strict=True)]
_VocabSize = Annotated[int, Field(ge=10)]  # each topic is displayed as its top 10 words
_DocFraction = Annotated[float, Field(gt=0, le=1, strict=True)]
TopicInputs = Literal["bow", "combined", "zero-shot"]
HiddenSizes = Annotated[tuple[PositiveInt, ...], Field(min_length=1)] | Literal["vocabulary"]
DEFAULT_NUM_TOPICS = 20
NUM_POSTERIOR_SAMPLES = 10  # averaged for each document's word distribution
# Responses to word queries take 8 bytes per pair of words: 32 MB and 134 MB at these sizes.
DEFAULT_NUM_QUERIED_WORDS = 2000
MAX_QUERIED_WORDS = 4096
MAX_VOCAB_SIZE = 65_535  # Words are sent as 16-bit indices.
_NEURAL_KEYS = (
    "inputs",
    "hidden_sizes",
    "arch",
    "encoder",
    "dropout",
    "batch_size",
    "learning_rate",
)


class TopicModelConfig(BaseConfig):
    """Topic model hyperparameters. Defaults differ between teachers and the student."""

    model: Literal["lda", "neural"] | None = Field(
        None,
        description="Latent Dirichlet allocation or a variational autoencoder. Defaults to 'lda' "
        "with word queries, unless a key other than `num_topics` and `epochs` is set.",
    )
    inputs: TopicInputs | None = Field(
        None,
        description="Input of a neural model: word counts (bow, as in ProdLDA), document "
        "embeddings (zero-shot, as in ZeroShotTM) or both (combined, as in CombinedTM). Defaults "
        "to 'bow' with word queries, else to 'combined' teachers and a 'zero-shot' student.",
    )
    num_topics: Annotated[int, Field(ge=2)] | None = Field(
        None,
        description="Number of topics. Defaults to 20 or, for teachers with word queries, to the "
        "student's number.",
    )
    hidden_sizes: HiddenSizes | None = Field(
        None, description="Hidden layer sizes, or 'vocabulary' for one vocabulary-sized layer."
    )
    arch: Literal["collapsed", "published"] | None = Field(
        None,
        description="Merge CombinedTM's first two linear layers into one equally expressive layer "
        "(collapsed), or keep the published architecture.",
    )
    encoder: str | None = Field(None, description="Text encoder, overriding `topics.encoder`.")
    dropout: Annotated[float, Field(ge=0, lt=1)] | None = Field(
        None, description="Dropout rate. Defaults to 0.2."
    )
    epochs: PositiveInt | None = Field(
        None,
        description="Number of training epochs. Defaults to 100 or, on small corpora, enough for "
        "6,000 steps (500 for a teacher). For LDA, the number of Gibbs sweeps, 300 by default.",
    )
    batch_size: Annotated[int, Field(ge=2)] | None = Field(
        None, description="Number of documents per training batch. Defaults to 64."
    )
    learning_rate: PositiveFloat | None = Field(
        None, description="Learning rate of Adam. Defaults to 0.002."
    )

    @property
    def neural_keys(self) -> list[str]:
        """The keys that are set and only apply to neural models."""
        return sorted(key for key in _NEURAL_KEYS if getattr(self, key) is not None)

    @model_validator(mode="after")
    def _check_lda_keys(self) -> Self:
        if self.model == "lda" and self.neural_keys:
            key = self.neural_keys[0]
            hint = "Remove it, or set `model = 'neural'`."
            message = "$key does not apply to LDA."
            raise ScenarioError(message, key=key, value=getattr(self, key), hint=hint)
        return self


class TopicOverride(OverrideConfig, TopicModelConfig):
    """Topic model settings that apply only to specific clients."""


class TopicTeacherConfig(TopicModelConfig):
    """The teacher topic model of every client, unless overridden."""

    override: tuple[TopicOverride, ...] = ()

    def for_client(self, index: int, name: str) -> TopicModelConfig:
        """Return the settings of one client's topic model."""
        common = self.model_dump(exclude={"override"})
        values = apply_overrides(common, self.override, index, name)
        if values["model"] == "lda" and self.model != "lda":  # The others' layers do not apply.
            values = {key: value for key, value in values.items() if key not in _NEURAL_KEYS}
        return TopicModelConfig(**values)


class PreprocessingConfig(BaseConfig):
    """Bag-of-words preprocessing with scikit-learn's ``CountVectorizer``.

    Text is lowercased and keeps its accents. It is not lemmatized. A word needs a letter, and may
    have digits. OCTIS datasets and synthetic corpora are already preprocessed.
    """

    min_df: _DocCount | _DocFraction = Field(
        5,
        description="Minimum document frequency of a word, as a count or a fraction such as 0.01.",
    )
    max_df: _DocCount | _DocFraction = Field(
        0.5,
        description="Maximum document frequency of a word, as a count or a fraction such as 0.5.",
    )
    max_features: _VocabSize = Field(2000, description="Number of most frequent words to keep.")
    min_word_length: PositiveInt = Field(
        3, description="Minimum characters per word. CJK characters count as two."
    )
    stop_words: bool | tuple[str, ...] = Field(
        True, description="A list of words to remove, or true for scikit-learn's English list."
    )


class VocabularyConfig(BaseConfig):
    """Construction of the vocabulary shared by the clients and the server."""

    strategy: Literal["threshold", "union", "public"] = Field(
        "threshold",
        description="Build the shared vocabulary from words that reach `min_df` across clients "
        "(threshold), all words released by any client (union), or public documents only (public).",
    )
    min_df: PositiveInt = Field(
        5,
        description="Minimum number of documents that contain a word, across all clients "
        "(threshold strategy) or in the public corpus (public strategy).",
    )
    max_size: _VocabSize | None = Field(
        None,
        description="Limit on the vocabulary size. With word queries, it defaults to 2,000 and is "
        "at most 4,096.",
    )
    min_client_df: PositiveInt = Field(
        5,
        description="A client only releases words that occur in at least this many of its "
        "documents.",
    )


class TopicUploadConfig(BaseConfig):
    """The encoding of the word distributions that clients send for public documents."""

    top_k: PositiveInt | Literal["all"] = Field(
        64,
        description="Words sent per document: those whose probabilities differ most from the "
        "client's average, or 'all' of them as float16.",
    )

    @property
    def effective_top_k(self) -> int | None:
        """The number of words sent per document, or None for all."""
        return None if self.top_k == "all" else self.top_k


class TopicsConfig(BaseConfig):
    """Distillation of the clients' topic models into one small topic model."""

    queries: Literal["words", "documents"] | None = Field(
        None,
        description="Query the teachers with vocabulary words and train on pseudo-documents "
        "(words), or with public documents and the loss of Adhya & Sanyal (documents). Defaults to "
        "'words', unless `centralized` is set.",
    )
    encoder: str = Field(
        "lsa:384",
        description="Document encoder: 'lsa:384' (latent semantic analysis with 384 dimensions), "
        "or the Hub ID or directory of a sentence encoder.",
    )
    public_fraction: Fraction | None = Field(
        None,
        description="Fraction of the documents to treat as public. By default, none is. Document "
        "queries need this, or `data.transfer = { from = 'train', max_samples = N }`.",
    )
    centralized: bool = Field(
        False,
        description="Non-federated setting: one client has all documents, and all are public.",
    )
    preprocessing: PreprocessingConfig = Field(
        PreprocessingConfig(), description="Tokenization and word filtering for the bag of words."
    )
    vocabulary: VocabularyConfig = VocabularyConfig()
    teacher: TopicTeacherConfig = TopicTeacherConfig()
    student: TopicModelConfig = TopicModelConfig()
    upload: TopicUploadConfig = TopicUploadConfig()
    baselines: tuple[TopicBaseline, ...] | None = Field(
        None,
        description="Baseline topic models to train on the pooled documents of a simulation. "
        "Defaults to ['lda'] with word queries, and to none otherwise.",
    )

    @property
    def queries_words(self) -> bool:
        """Whether teachers are queried with words rather than with public documents."""
        return self.queries == "words" if self.queries else not self.centralized

    @property
    def max_vocab_size(self) -> int:
        """The most words that a client accepts as the shared vocabulary."""
        return MAX_QUERIED_WORDS if self.queries_words else MAX_VOCAB_SIZE

    @property
    def effective_baselines(self) -> tuple[TopicBaseline, ...]:
        """The baselines to train, with the default applied."""
        if self.baselines is None:
            return ("lda",) if self.queries_words else ()
        return self.baselines

    @property
    def effective_vocabulary(self) -> VocabularyConfig:
        """The vocabulary settings, with the default size limit applied."""
        if self.queries_words and self.vocabulary.max_size is None:
            return self.vocabulary.model_copy(update={"max_size": DEFAULT_NUM_QUERIED_WORDS})
        return self.vocabulary

    def with_defaults(self, model: TopicModelConfig) -> TopicModelConfig:
        """Fill in those defaults of a teacher or the student that depend on the queries.

        Raises:
            ScenarioError: If the model is LDA and the queries are documents.
        """
        if not self.queries_words:
            if model.model == "lda":
                message = "$key is $value, but document queries need neural topic models."
                hint = "Remove it, or set `topics.queries = 'words'`."
                raise ScenarioError(message, key="model", value="lda", hint=hint)
            return model
        kind = model.model or ("neural" if model.neural_keys else "lda")
        needs_inputs = kind == "neural" and model.encoder is None
        defaults = {
            "model": kind,
            "inputs": model.inputs or ("bow" if needs_inputs else None),
            "num_topics": model.num_topics or self.student.num_topics or DEFAULT_NUM_TOPICS,
        }
        return model.model_copy(update=defaults)

    @model_validator(mode="after")
    def _check_word_queries(self) -> Self:
        if not self.queries_words:
            return self
        if (self.vocabulary.max_size or 0) > MAX_QUERIED_WORDS:
            raise ScenarioError(
                f"$key must be at most {MAX_QUERIED_WORDS} with word queries, got $value.",
                key="vocabulary.max_size",
                value=self.vocabulary.max_size,
                hint="Lower it: the size of the clients' responses grows with its square.",
            )
        return self

"""The scenario's ``[topics]`` table: clients with topic models, and a topic model as student."""

from __future__ import annotations

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from fedkd.errors import expected
from fedkd.scenario.base import (
    BaseConfig,
    Fraction,
    OverrideConfig,
    PositiveFloat,
    PositiveInt,
    apply_overrides,
)

TopicBaseline = Literal["lda", "prodlda", "neural-lda", "etm", "centralized-teacher", "centralized"]
# 1 is one document and 1.0 all of them, so neither may turn into the other.
_Number = Annotated[int, Field(ge=1, strict=True)]
_Words = Annotated[int, Field(ge=10)]  # as many as each topic is shown by
_Share = Annotated[float, Field(gt=0, le=1, strict=True)]
TopicInputs = Literal["bow", "combined", "zero-shot"]
HiddenSizes = Annotated[tuple[PositiveInt, ...], Field(min_length=1)] | Literal["vocabulary"]


class TopicModelConfig(BaseConfig):
    """What describes a topic model; an absent value takes the default of its role."""

    inputs: TopicInputs | None = Field(
        None,
        description="what the model reads of a document: its word counts (bow, as ProdLDA), its "
        "embedding (zero-shot, as ZeroShotTM; default of the student) or both (combined, as "
        "CombinedTM; default of teachers)",
    )
    num_topics: int | None = Field(None, description="number of topics; 20 when absent")
    hidden_sizes: HiddenSizes | None = Field(
        None,
        description="widths of the hidden layers; 'vocabulary' is one layer as wide as the "
        "vocabulary",
    )
    arch: Literal["collapsed", "published"] | None = Field(
        None,
        description="CombinedTM's first two linear layers as one, which computes the same "
        "functions (collapsed), or as published",
    )
    encoder: str | None = Field(
        None, description="text encoder of this model, instead of topics.encoder"
    )
    dropout: Annotated[float, Field(ge=0, lt=1)] | None = Field(
        None, description="dropout rate; 0.2 when absent"
    )
    epochs: PositiveInt | None = Field(
        None,
        description="passes over the documents in training; when absent 100, or as many as make "
        "6000 steps (a teacher: 500) where documents are few",
    )
    batch_size: Annotated[int, Field(ge=2)] | None = Field(
        None, description="documents in a training step; 64 when absent"
    )
    learning_rate: PositiveFloat | None = Field(
        None, description="step size of Adam; 0.002 when absent"
    )
    patience: PositiveInt | None = Field(
        None,
        description="epochs without a lower loss on a tenth of the documents, then held out, "
        "before stopping; none are held out when absent",
    )

    @model_validator(mode="after")
    def _check_topics(self) -> Self:
        if self.num_topics is not None and self.num_topics < 2:
            raise ValueError(
                expected("num_topics", self.num_topics, "be at least 2", "num_topics = 20")
            )
        return self


class TopicOverride(OverrideConfig, TopicModelConfig):
    """Other settings for the teachers of some clients."""


class TopicTeacherConfig(TopicModelConfig):
    """The clients' topic models, which are alike but for overrides."""

    override: tuple[TopicOverride, ...] = ()

    def for_client(self, index: int, name: str) -> TopicModelConfig:
        """Return the settings of one client's topic model."""
        common = self.model_dump(exclude={"override"})
        return TopicModelConfig(**apply_overrides(common, self.override, index, name))


class PreprocessingConfig(BaseConfig):
    """How raw texts become words: scikit-learn's CountVectorizer with these settings.

    Lower case, accents stripped, runs of ``min_word_length`` letters or more; scikit-learn's English
    stop words left out where ``stop_words``; words in at least ``min_df`` and at most ``max_df``
    training documents (whole numbers count, fractions are shares); of those the ``max_features`` most
    frequent; documents of fewer than ``min_doc_length`` such words dropped. Nothing is lemmatised. OCTIS
    folders and generated corpora are preprocessed already.
    """

    min_df: _Number | _Share = Field(
        5, description="training documents that must hold a word: a number, or a share such as 0.01"
    )
    max_df: _Number | _Share = Field(
        0.5, description="training documents that may hold a word: a number, or a share such as 0.5"
    )
    max_features: _Words = Field(
        2000, description="number of words at most; the most frequent are kept"
    )
    min_doc_length: PositiveInt = Field(
        1, description="words that a document must hold; others are dropped"
    )
    min_word_length: PositiveInt = Field(
        3,
        description="letters that a word must have; 2 for languages such as Chinese, in texts with "
        "blanks between the words",
    )
    stop_words: bool = Field(True, description="leave out scikit-learn's English stop words")


class VocabularyConfig(BaseConfig):
    """How clients and server agree on the words that topic models count."""

    strategy: Literal["threshold", "union", "public"] = Field(
        "threshold",
        description="words that enough documents of all clients hold (threshold), every word that "
        "a client released (union), or those of the public documents alone (public)",
    )
    min_df: PositiveInt = Field(
        5,
        description="documents of all clients that must hold a word (threshold), or public ones "
        "(public)",
    )
    max_df: Annotated[float, Field(gt=0, le=1)] = Field(
        1.0, description="share of these documents that may hold a word"
    )
    max_size: _Words | None = Field(None, description="number of words at most; all when absent")
    min_client_df: PositiveInt = Field(
        5, description="documents of a client that must hold a word before the client releases it"
    )
    epsilon: PositiveFloat | None = Field(
        None,
        description="differential privacy of the word counts that a client releases, for one of its "
        "documents; nothing is guaranteed when absent",
    )
    delta: Fraction = Field(
        1e-6,
        description="with epsilon: probability that a word of a single document is released",
    )
    max_words_per_doc: PositiveInt = Field(
        50, description="with epsilon: words that a document may count for"
    )


class TopicUploadConfig(BaseConfig):
    """The word distributions that a client sends for public documents."""

    encoding: Literal["top-k", "dense"] = Field(
        "top-k",
        description="only the words that differ most from the client's average (top-k), or all words "
        "as float16 (dense)",
    )
    top_k: PositiveInt = Field(64, description="words that are sent for each document (top-k)")
    num_posterior_samples: PositiveInt = Field(
        10, description="draws of topic shares that a distribution averages"
    )


class TopicsConfig(BaseConfig):
    """The clients' topic models are distilled into one small topic model."""

    encoder: str = Field(
        "lsa:384",
        description="what embeds documents: 'lsa:384' (latent semantic analysis, 384 dimensions), "
        "or the hub name or folder of a sentence encoder",
    )
    public_fraction: Fraction = Field(0.4, description="share of all documents that are public")
    centralized: bool = Field(
        False, description="one client holds all documents, and all are public, as in the paper"
    )
    preprocessing: PreprocessingConfig = Field(
        PreprocessingConfig(), description="How raw texts become words."
    )
    vocabulary: VocabularyConfig = VocabularyConfig()
    teacher: TopicTeacherConfig = TopicTeacherConfig()
    student: TopicModelConfig = TopicModelConfig()
    upload: TopicUploadConfig = TopicUploadConfig()
    baselines: tuple[TopicBaseline, ...] = Field(
        (), description="models that are trained beside the students, to compare with"
    )

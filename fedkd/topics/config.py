"""The ``[topics]`` table: the documents' words, their encoder and the topic models."""

from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from fedkd.config import (
    BaseConfig,
    Fraction,
    OverrideConfig,
    PositiveFloat,
    PositiveInt,
    apply_overrides,
)

TopicInputs = Literal["bow", "combined", "zero-shot"]
HiddenSizes = Annotated[tuple[PositiveInt, ...], Field(min_length=1)] | Literal["vocabulary"]
DEFAULT_NUM_TOPICS = 20
MAX_TOPICS = 1000
TOP_WORDS = 10  # Reports show this many words of a topic, and its coherence is theirs.
MAX_VOCAB_SIZE = 16_000


def _check_encoder(name: str) -> str:
    if name.startswith("lsa:"):
        raise ValueError("must be a sentence encoder, or be left out to use word counts")
    return name


EncoderName = Annotated[str, Field(min_length=1), AfterValidator(_check_encoder)]


class TopicModelConfig(BaseConfig):
    """A topic model. All keys but ``num_topics`` describe the neural models of distillation."""

    num_topics: Annotated[int, Field(ge=2, le=MAX_TOPICS)] | None = Field(
        None, description="Number of topics. Defaults to 20 or, for a teacher, to the student's."
    )
    inputs: TopicInputs | None = Field(
        None,
        description="Input of a neural model: word counts (bow, as in ProdLDA), document "
        "embeddings (zero-shot, as in ZeroShotTM) or both (combined, as in CombinedTM). With an "
        "encoder, the defaults are 'combined' teachers and a 'zero-shot' student, else 'bow'.",
    )
    hidden_sizes: HiddenSizes | None = Field(
        None, description="Hidden layer sizes, or 'vocabulary' for one vocabulary-sized layer."
    )
    encoder: EncoderName | None = Field(
        None, description="Sentence encoder of this neural model, overriding `topics.encoder`."
    )
    dropout: Annotated[float, Field(ge=0, lt=1)] | None = Field(
        None, description="Dropout rate. Defaults to 0.2."
    )
    epochs: PositiveInt | None = Field(
        None,
        description="Number of training epochs. Defaults to 30 (20 for a teacher) or, on small "
        "corpora, enough for 300 steps (100). From a random start, a student takes 40, or 1,000.",
    )
    batch_size: Annotated[int, Field(ge=2)] | None = Field(
        None, description="Number of documents per training batch. Defaults to 128."
    )
    learning_rate: PositiveFloat | None = Field(
        None, description="Learning rate of Adam. Defaults to 0.005."
    )


class TopicOverride(OverrideConfig, TopicModelConfig):
    """Topic model settings that apply only to specific clients."""


class TopicTeacherConfig(TopicModelConfig):
    """The neural teacher of every client, unless overridden. Only distillation has teachers."""

    override: tuple[TopicOverride, ...] = ()

    def for_client(self, index: int, name: str) -> TopicModelConfig:
        """Return the settings of one client's topic model."""
        common = self.model_dump(exclude={"override"})
        return TopicModelConfig(**apply_overrides(common, self.override, index, name))


class PreprocessingConfig(BaseConfig):
    """How a raw text is split into the words that describe topics. Encoders read it unchanged.

    Text is lowercased and keeps its accents. It is not lemmatized. A word needs a letter, and may
    have digits. These keys do not apply to `topics.words_column` or to an OCTIS corpus.
    """

    min_word_length: PositiveInt = Field(
        2, description="Minimum number of characters per word. Korean needs 1."
    )
    stop_words: bool | tuple[str, ...] = Field(
        True,
        description="A list of words to remove, or true for scikit-learn's English list. Your list "
        "replaces that one, so add `ENGLISH_STOP_WORDS` to extend it. An encoder still reads them.",
    )


class VocabularyConfig(BaseConfig):
    """Construction of the vocabulary shared by the clients and the server."""

    strategy: Literal["threshold", "public"] | None = Field(
        None,
        description="Build the shared vocabulary from the clients' common words and any public "
        "documents (threshold), or from public documents only (public). The default is "
        "'threshold', unless there are public documents and `privacy.allow` lacks 'word_counts'.",
    )
    min_df: PositiveInt | None = Field(
        None,
        description="Minimum number of documents that contain a word, in all those sources. "
        "Defaults to 5, or to 2 with the strategy 'public'.",
    )
    max_df: Annotated[float, Field(gt=0, le=1)] = Field(
        0.5, description="Maximum fraction of the documents that contain a word."
    )
    max_size: Annotated[int, Field(ge=TOP_WORDS, le=MAX_VOCAB_SIZE)] = Field(
        2000, description="Number of most frequent words to keep. A client lists at most 2,000."
    )
    min_client_df: PositiveInt = Field(
        5,
        description="A client only counts words that occur in at least this many of its "
        "documents or, with `data.group_column`, in those of this many people.",
    )

    @property
    def min_documents(self) -> int:
        """``min_df`` or its default. A few hundred short public texts have few words in five."""
        return self.min_df or (2 if self.strategy == "public" else 5)


class TopicsConfig(BaseConfig):
    """Train one topic model from the clients' documents, instead of a classifier."""

    encoder: EncoderName | None = Field(
        None,
        description="Hub ID or directory of a sentence encoder, which reads the raw texts. Without "
        "one, documents are clustered by TF-IDF, and neural models read word counts.",
    )
    words_column: str | None = Field(
        None,
        description="Column with each document's own preprocessed words, such as lemmas, separated "
        "by spaces. Topics then consist of these words, and an encoder still reads the text. "
        "Without one, `transform` expects such words too. Footers are not removed from these "
        "documents. A deployed client must list the column in `data.input_columns`.",
    )
    public_fraction: Fraction | None = Field(
        None,
        description="Fraction of the documents in `data.source` to treat as public. By default, "
        "none is. Distillation needs this, or public documents in `data.transfer.source`.",
    )
    centralized: bool = Field(
        False,
        description="Non-federated setting: one client has all documents, and all are public.",
    )
    preprocessing: PreprocessingConfig = PreprocessingConfig()
    vocabulary: VocabularyConfig = VocabularyConfig()
    teacher: TopicTeacherConfig = TopicTeacherConfig()
    student: TopicModelConfig = TopicModelConfig()

    @property
    def num_topics(self) -> int:
        """The student's number of topics."""
        return self.student.num_topics or DEFAULT_NUM_TOPICS


def encoder_names(topics: TopicsConfig) -> list[str]:
    """Return the distinct sentence encoders that a ``[topics]`` table names."""
    models = (topics.student, topics.teacher, *topics.teacher.override)
    names = (topics.encoder, *(model.encoder for model in models))
    return list(dict.fromkeys(name for name in names if name))

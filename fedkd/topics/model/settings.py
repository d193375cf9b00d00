"""Topic model settings with defaults resolved."""

from __future__ import annotations

from dataclasses import dataclass

from fedkd.data.types.storage import fingerprint
from fedkd.errors import DataError, FedkdError, ModelError
from fedkd.topics.config import DEFAULT_NUM_TOPICS, TopicInputs, TopicModelConfig, TopicsConfig

# Default minimum numbers of steps. With fewer, topics stay incoherent even on a small corpus.
# Teachers with few documents do not improve on test data when trained longer.
STUDENT_STEPS = 6000
TEACHER_STEPS = 500
LDA_SWEEPS = 300


@dataclass(frozen=True)
class TopicArchitecture:
    """Architecture of a topic network.

    Attributes:
        inputs: Encoder input: word counts (ProdLDA), embeddings (ZeroShotTM) or both (CombinedTM).
        vocab_size: Vocabulary size.
        num_topics: Number of topics.
        embedding_dim: Dimension of the text embeddings, or 0 for ProdLDA.
        hidden_sizes: Encoder layer sizes. The student of Adhya & Sanyal (2023) uses (vocab_size,).
        project_embeddings: Whether to project embeddings to ``vocab_size`` first, as the original
            CombinedTM does. This adds parameters but no expressive power.
        dropout: Dropout rate of the hidden units and topic proportions.
    """

    inputs: TopicInputs
    vocab_size: int
    num_topics: int
    embedding_dim: int = 0
    hidden_sizes: tuple[int, ...] = (100, 100)
    project_embeddings: bool = False
    dropout: float = 0.2

    def __post_init__(self) -> None:
        for key, value, minimum in (
            ("num_topics", self.num_topics, 2),
            ("vocab_size", self.vocab_size, self.num_topics),
            ("embedding_dim", self.embedding_dim, int(self.inputs != "bow")),
        ):
            if value < minimum:
                raise ModelError(f"$key must be >= {minimum}, got $value.", key=key, value=value)
        if min(self.hidden_sizes, default=0) < 1:
            raise ModelError("$key must list one or more positive sizes.", key="hidden_sizes")
        if not 0 <= self.dropout < 1:
            raise ModelError("$key must be in [0, 1).", key="dropout", value=self.dropout)
        if self.project_embeddings and self.inputs != "combined":
            raise ModelError("$key requires `inputs = 'combined'`.", key="project_embeddings")


@dataclass(frozen=True)
class TrainingSettings:
    """Training hyperparameters of a topic network.

    ``epochs`` is increased as needed to reach ``min_steps`` optimizer steps.
    """

    epochs: int = 100
    batch_size: int = 64
    learning_rate: float = 2e-3
    min_steps: int = 0


@dataclass(frozen=True)
class TopicModelSettings:
    """Settings of a topic model with all defaults filled in.

    ``hidden_sizes=None`` means one layer of size ``vocab_size``. ``published`` enables the original
    CombinedTM's embedding projection, and ``encoder`` is the name of the text encoder. LDA only
    uses ``num_topics`` and ``training.epochs``, the number of Gibbs sweeps.
    """

    inputs: TopicInputs
    num_topics: int
    hidden_sizes: tuple[int, ...] | None
    published: bool
    dropout: float
    encoder: str
    training: TrainingSettings
    is_lda: bool = False

    @property
    def description(self) -> str:
        """The type and size of the model, such as "lda, 20 topics"."""
        return f"{'lda' if self.is_lda else self.inputs}, {self.num_topics} topics"

    def architecture(self, vocab_size: int, embedding_dim: int) -> TopicArchitecture:
        """Return the network architecture for the given input dimensions."""
        return TopicArchitecture(
            inputs=self.inputs,
            vocab_size=vocab_size,
            num_topics=self.num_topics,
            embedding_dim=embedding_dim,
            hidden_sizes=(vocab_size,) if self.hidden_sizes is None else self.hidden_sizes,
            project_embeddings=self.published and self.inputs == "combined",
            dropout=self.dropout,
        )


def teacher_settings(model: TopicModelConfig, encoder: str) -> TopicModelSettings:
    """Resolve a teacher's settings, defaulting to CombinedTM and the given text encoder."""
    return _resolve(model, "combined", encoder, TEACHER_STEPS)


def student_settings(model: TopicModelConfig, encoder: str) -> TopicModelSettings:
    """Resolve the student's settings, defaulting to ZeroShotTM and the given text encoder."""
    return _resolve(model, "zero-shot", encoder, STUDENT_STEPS)


def resolve_student(topics: TopicsConfig) -> TopicModelSettings:
    """Resolve the settings of a scenario's student."""
    return student_settings(topics.with_defaults(topics.student), topics.encoder)


def resolve_teacher(topics: TopicsConfig, model: TopicModelConfig) -> TopicModelSettings:
    """Resolve the settings of one of a scenario's teachers."""
    return teacher_settings(topics.with_defaults(model), topics.encoder)


def _resolve(
    model: TopicModelConfig, inputs: TopicInputs, encoder: str, min_steps: int
) -> TopicModelSettings:
    hidden: tuple[int, ...] | None = (100, 100)
    if model.hidden_sizes is not None:
        hidden = None if model.hidden_sizes == "vocabulary" else tuple(model.hidden_sizes)
    is_lda = model.model == "lda"
    return TopicModelSettings(
        is_lda=is_lda,
        inputs="bow" if is_lda else model.inputs or inputs,
        num_topics=model.num_topics or DEFAULT_NUM_TOPICS,
        hidden_sizes=hidden,
        published=model.arch == "published",
        dropout=0.2 if model.dropout is None else model.dropout,
        encoder=model.encoder or encoder,
        training=TrainingSettings(
            epochs=model.epochs or (LDA_SWEEPS if is_lda else 100),
            min_steps=0 if model.epochs else min_steps,
            batch_size=model.batch_size or 64,
            learning_rate=model.learning_rate or 2e-3,
        ),
    )


def check_num_topics(
    num_topics: int,
    sizes: dict[str, int],
    key: str = "num_topics",
    error_class: type[FedkdError] = DataError,
) -> None:
    """Check that ``num_topics`` is at least 2 and at most each word or document count given.

    Args:
        num_topics: The requested number of topics.
        sizes: Upper bounds, keyed by the plural noun that the message uses, such as "documents".
        key: The setting or argument to name in the error.
        error_class: The type of error to raise if the check fails.
    """
    if num_topics < 2:
        raise error_class("$key must be at least 2, got $value.", key=key, value=num_topics)
    for noun, size in sizes.items():
        if num_topics > size:
            raise error_class(
                f"$key is $value, but there are only {size} {noun}.",
                key=key,
                value=num_topics,
                hint="Use fewer topics or more documents.",
            )


def embeddings_filename(name: str, encoder: str) -> str:
    """Return the file name of a split's precomputed embeddings."""
    return f"{name}-{fingerprint([encoder])[:12]}.npy"

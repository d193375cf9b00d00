"""The settings of a neural topic model, with all defaults resolved."""

from dataclasses import dataclass, replace

from fedkd.errors import ScenarioError
from fedkd.topics.config import TopicInputs, TopicModelConfig, TopicsConfig

# The default epochs, and the fewest steps that they are raised to on a small corpus. A teacher that
# trains longer fits the rare words of its own documents, and passes on less coherent topics.
DEFAULT_TRAINING = {"teacher": (20, 100), "student": (40, 1000)}
WARM_TRAINING = (30, 300)  # of a student that starts from a factorization


@dataclass(frozen=True)
class TopicArchitecture:
    """Architecture of a topic network.

    Attributes:
        inputs: Encoder input: word counts (ProdLDA), embeddings (ZeroShotTM) or both (CombinedTM).
        vocab_size: Vocabulary size.
        num_topics: Number of topics.
        embedding_dim: Dimension of the text embeddings, or 0 for ProdLDA.
        hidden_sizes: Encoder layer sizes. The student of Adhya & Sanyal (2023) uses (vocab_size,).
        dropout: Dropout rate of the hidden units and topic proportions.
    """

    inputs: TopicInputs
    vocab_size: int
    num_topics: int
    embedding_dim: int = 0
    hidden_sizes: tuple[int, ...] = (100,)
    dropout: float = 0.2


@dataclass(frozen=True)
class NetworkSettings:
    """A neural topic model and its training. Most attributes are those of ``[topics.student]``.

    Attributes:
        hidden_sizes: The layer sizes. None stands for one layer of the vocabulary's size.
        encoder: The sentence encoder, or None if the model only reads word counts.
        min_steps: ``epochs`` is increased as needed to reach this many optimizer steps.
    """

    inputs: TopicInputs
    num_topics: int
    hidden_sizes: tuple[int, ...] | None
    dropout: float
    encoder: str | None
    epochs: int
    min_steps: int
    batch_size: int
    learning_rate: float

    @property
    def description(self) -> str:
        """The type and size of the model, such as "ProdLDA, 20 topics"."""
        names = {"bow": "ProdLDA", "combined": "CombinedTM", "zero-shot": "ZeroShotTM"}
        return f"{names[self.inputs]}, {self.num_topics} topics"

    def for_warm_start(self) -> NetworkSettings:
        """Return a copy with the shorter default schedule, unless the user has set ``epochs``."""
        epochs, min_steps = WARM_TRAINING
        return replace(self, epochs=epochs, min_steps=min_steps) if self.min_steps else self

    def architecture(self, vocab_size: int, embedding_dim: int) -> TopicArchitecture:
        """Return the network architecture for the given input dimensions."""
        hidden_sizes = self.hidden_sizes or (vocab_size,)
        return TopicArchitecture(
            self.inputs, vocab_size, self.num_topics, embedding_dim, hidden_sizes, self.dropout
        )


def student_settings(topics: TopicsConfig) -> NetworkSettings:
    """Resolve the student's settings. With an encoder, it defaults to ZeroShotTM."""
    return _resolve(topics, topics.student, "student")


def teacher_settings(topics: TopicsConfig, model: TopicModelConfig) -> NetworkSettings:
    """Resolve a teacher's settings. With an encoder, it defaults to CombinedTM."""
    return _resolve(topics, model, "teacher")


def _resolve(topics: TopicsConfig, model: TopicModelConfig, role: str) -> NetworkSettings:
    """Fill in the defaults, or raise ``ScenarioError`` if the inputs and the encoder disagree."""
    encoder = model.encoder or topics.encoder
    with_encoder: TopicInputs = "zero-shot" if role == "student" else "combined"
    inputs = model.inputs or (with_encoder if encoder else "bow")
    if (inputs != "bow" and not encoder) or (inputs == "bow" and model.encoder):
        raise ScenarioError(
            f"$key is $value, which {'uses no' if encoder else 'needs a'} sentence encoder.",
            key=f"topics.{role}.inputs",
            value=inputs,
            code="conflict",
            hint=f"Remove it{'' if encoder else ', or set `topics.encoder`'}.",
        )
    epochs, min_steps = DEFAULT_TRAINING[role]
    return NetworkSettings(
        inputs=inputs,
        num_topics=model.num_topics or topics.num_topics,
        hidden_sizes=None if model.hidden_sizes == "vocabulary" else model.hidden_sizes or (100,),
        dropout=0.2 if model.dropout is None else model.dropout,
        encoder=None if inputs == "bow" else encoder,
        epochs=model.epochs or epochs,
        min_steps=0 if model.epochs else min_steps,
        batch_size=model.batch_size or 128,
        learning_rate=model.learning_rate or 5e-3,
    )

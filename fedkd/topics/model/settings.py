"""What a scenario says of a topic model, every default filled in; no network is needed for it."""

from __future__ import annotations

from dataclasses import dataclass

from fedkd.errors import ModelError, expected
from fedkd.protocol.release import fingerprint
from fedkd.scenario.topics import TopicInputs, TopicModelConfig

# With fewer steps topics stay incoherent, however small the corpus. Teachers of few documents gain
# nothing on held-out ones after theirs.
STUDENT_STEPS, TEACHER_STEPS = 6000, 500


@dataclass(frozen=True)
class TopicArchitecture:
    """The architecture of a topic network.

    Attributes:
        inputs: what the encoder reads: the bag of words (ProdLDA), the bag and the text embedding
            (CombinedTM), or the embedding alone (ZeroShotTM).
        vocab_size: size of the vocabulary.
        num_topics: number of topics.
        embedding_dim: width of the text embeddings, 0 for ProdLDA.
        hidden_sizes: widths of the encoder's layers; (words,) is the student of Adhya & Sanyal 2023.
        project_embeddings: a linear layer as wide as the vocabulary between embedding and first hidden layer, as
            CombinedTM was published. Without it the two linear layers are one: the same functions
            with fewer parameters.
        dropout: share of hidden units and of topic proportions dropped in training.
    """

    inputs: TopicInputs
    vocab_size: int
    num_topics: int
    embedding_dim: int = 0
    hidden_sizes: tuple[int, ...] = (100, 100)
    project_embeddings: bool = False
    dropout: float = 0.2

    def __post_init__(self) -> None:
        for name, value, least, remedy in (
            ("num_topics", self.num_topics, 2, "num_topics = 20"),
            (
                "vocab_size",
                self.vocab_size,
                self.num_topics,
                "fewer topics, or a larger vocabulary",
            ),
            ("layers of hidden_sizes", len(self.hidden_sizes), 1, "hidden_sizes = [100, 100]"),
            (
                "smallest of hidden_sizes",
                min(self.hidden_sizes, default=1),
                1,
                "hidden_sizes = [100, 100]",
            ),
            (
                "embedding_dim",
                self.embedding_dim,
                int(self.inputs != "bow"),
                "an encoder for the texts",
            ),
        ):
            if value < least:
                raise ModelError(expected(name, value, f"be at least {least}", remedy))
        if not 0 <= self.dropout < 1:
            raise ModelError(expected("dropout", self.dropout, "be in [0, 1)", "0.2"))
        if self.project_embeddings and self.inputs != "combined":
            raise ModelError(
                expected(
                    "project_embeddings",
                    True,
                    "go with inputs='combined'",
                    "project_embeddings = false",
                )
            )


@dataclass(frozen=True)
class TrainingSettings:
    """How long and in what steps a topic network learns.

    Attributes:
        epochs: passes over the documents.
        batch_size: documents a step.
        learning_rate: Adam's step size.
        momentum: both of Adam's betas, as published.
        patience: epochs without a lower validation loss before stopping; None never stops, and
            holds no document out.
        min_steps: more epochs are added until there were so many steps.
    """

    epochs: int = 100
    batch_size: int = 64
    learning_rate: float = 2e-3
    momentum: float = 0.99
    patience: int | None = None
    min_steps: int = 0


@dataclass(frozen=True)
class TopicModelSettings:
    """A topic model of a scenario, every default filled in.

    ``hidden_sizes`` None is one layer as wide as the vocabulary; ``published`` keeps CombinedTM's layer
    between embedding and encoder; ``encoder`` names the text encoder.
    """

    inputs: TopicInputs
    num_topics: int
    hidden_sizes: tuple[int, ...] | None
    published: bool
    dropout: float
    encoder: str
    training: TrainingSettings

    def architecture(self, vocab_size: int, embedding_dim: int) -> TopicArchitecture:
        """Return the architecture for a vocabulary of ``vocab_size`` and embeddings of that width."""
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
    """Return a client's model, by default CombinedTM with the scenario's text ``encoder``."""
    return _resolve(model, "combined", encoder, TEACHER_STEPS)


def student_settings(model: TopicModelConfig, encoder: str) -> TopicModelSettings:
    """Return the student, by default ZeroShotTM with the scenario's text ``encoder``."""
    return _resolve(model, "zero-shot", encoder, STUDENT_STEPS)


def _resolve(
    model: TopicModelConfig, inputs: TopicInputs, encoder: str, min_steps: int
) -> TopicModelSettings:
    hidden: tuple[int, ...] | None = (100, 100)
    if model.hidden_sizes is not None:
        hidden = None if model.hidden_sizes == "vocabulary" else tuple(model.hidden_sizes)
    return TopicModelSettings(
        inputs=model.inputs or inputs,
        num_topics=20 if model.num_topics is None else model.num_topics,
        hidden_sizes=hidden,
        published=model.arch == "published",
        dropout=0.2 if model.dropout is None else model.dropout,
        encoder=model.encoder or encoder,
        training=TrainingSettings(
            epochs=model.epochs or 100,
            min_steps=0 if model.epochs else min_steps,
            batch_size=model.batch_size or 64,
            learning_rate=model.learning_rate or 2e-3,
            patience=model.patience,
        ),
    )


def embeddings_filename(name: str, encoder: str) -> str:
    """Return the file name of the embeddings of a set of texts that were computed ahead."""
    return f"{name}-{fingerprint([encoder])[:12]}.npy"

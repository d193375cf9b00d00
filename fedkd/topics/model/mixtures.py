"""NeuralLDA and ETM baselines, which use a mixture of topics instead of a product of experts."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from fedkd.topics.model.inputs import SparseBowBatch
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import TopicArchitecture

EMBEDDING_DIM = 300  # Dimension of word and topic embeddings in the ETM paper.
MIN_PROB = 1e-10


class NeuralLDA(TopicNetwork):
    """ProdLDA's encoder with the decoder p = Σ_k θ_k softmax(batch norm(β))_k.

    Srivastava & Sutton, "Autoencoding Variational Inference for Topic Models", ICLR 2017.
    """

    def topic_scores(self) -> Tensor:
        """Return topic-word log probabilities, shape (num_topics, vocab_size)."""
        return torch.log_softmax(self._batch_norm("word", self.beta), dim=1)

    def decode(self, theta: Tensor) -> Tensor:
        """Map topic proportions θ to word log probabilities (unnormalized if θ had dropout).

        Args:
            theta: Topic proportions, shape (batch_size, num_topics).

        Returns:
            Log probabilities, shape (batch_size, vocab_size).
        """
        return torch.log(theta @ self.topic_scores().exp() + MIN_PROB)


class ETM(NeuralLDA):
    """Embedded topic model, which factorizes β = α ρᵀ into learned topic and word embeddings.

    As in Dieng, Ruiz & Blei, "Topic Modeling in Embedding Spaces", TACL 2020, the encoder takes
    normalized word counts, there is no batch norm, and the prior is fixed at N(0, I).
    """

    def __init__(self, config: TopicArchitecture) -> None:
        super().__init__(replace(config, dropout=0.0))
        parametrize.register_parametrization(self, "beta", _WordEmbeddings(config.vocab_size))
        for name, value in (("prior_mean", 0.0), ("prior_variance", 1.0)):
            delattr(self, name)
            self.register_buffer(name, torch.full((config.num_topics,), value))

    def encode(
        self, bags: SparseBowBatch | Tensor | None, vectors: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        """Return the posterior mean and log variance, each of shape (batch_size, num_topics).

        Args:
            bags: Sparse word counts, shape (batch_size, vocab_size), or None if unused. They are
                divided by the document length.
            vectors: Text embeddings, shape (batch_size, embedding_dim), or None if unused.
        """
        assert not isinstance(bags, Tensor), "only students are exported, and ETM is a teacher"
        if bags is not None:
            bags = replace(bags, count=bags.count / bags.length[bags.row, 0])
        return super().encode(bags, vectors)

    def _batch_norm(self, name: str, values: Tensor) -> Tensor:
        return values


class _WordEmbeddings(nn.Module):
    """Parametrization that maps topic embeddings to topic-word weights."""

    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.words = nn.Parameter(_init_embeddings(vocab_size))

    def forward(self, topics: Tensor) -> Tensor:
        beta: Tensor = topics @ self.words.T
        return beta

    def right_inverse(self, beta: Tensor) -> Tensor:
        """Return one random embedding per row of the topic-word matrix ``beta``."""
        return _init_embeddings(len(beta))


def _init_embeddings(count: int) -> Tensor:
    """Initialize embeddings like the weights of ``nn.Linear``."""
    weights: Tensor = torch.empty(count, EMBEDDING_DIM).uniform_(-1, 1) / EMBEDDING_DIM**0.5
    return weights

"""NeuralLDA and ETM, reference models that mix word distributions where ProdLDA multiplies them."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from fedkd.topics.model.inputs import SparseBowBatch
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.settings import TopicArchitecture

EMBEDDING_DIM = 300  # width of ETM's word and topic embeddings, as published
MIN_PROB = 1e-10


class NeuralLDA(TopicNetwork):
    """ProdLDA's encoder with the decoder p = Σ_k θ_k softmax(batch norm(β))_k.

    Srivastava & Sutton, "Autoencoding Variational Inference for Topic Models", ICLR 2017.
    """

    def topic_scores(self) -> Tensor:
        """Return the logarithms of the topics' word distributions, (topics, words)."""
        return torch.log_softmax(self._batch_norm("word", self.beta), dim=1)

    def decode(self, theta: Tensor) -> Tensor:
        """Return log p (documents, words), up to a constant where dropout takes off mass of θ."""
        return torch.log(theta @ self.topic_scores().exp() + MIN_PROB)


class ETM(NeuralLDA):
    """The embedded topic model: β = α ρᵀ, of topic and word embeddings that are both learned.

    Dieng, Ruiz & Blei, "Topic Modeling in Embedding Spaces", TACL 2020: the encoder reads each
    word's share of the document, nothing is normalized by batch, and the prior stays N(0, I).
    """

    def __init__(self, shape: TopicArchitecture) -> None:
        super().__init__(replace(shape, dropout=0.0))
        parametrize.register_parametrization(self, "beta", _WordEmbeddings(shape.vocab_size))
        for name, value in (("prior_mean", 0.0), ("prior_variance", 1.0)):
            delattr(self, name)
            self.register_buffer(name, torch.full((shape.num_topics,), value))

    def encode(self, bags: SparseBowBatch | None, vectors: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return mean and log variance of the posterior, each (documents, topics)."""
        if bags is not None:
            bags = replace(bags, count=bags.count / bags.length[bags.row, 0])
        return super().encode(bags, vectors)

    def _batch_norm(self, name: str, values: Tensor) -> Tensor:
        return values


class _WordEmbeddings(nn.Module):
    """Turns topic embeddings (topics, width) into topic-word weights (topics, words)."""

    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self.words = nn.Parameter(_embeddings(vocab_size))

    def forward(self, topics: Tensor) -> Tensor:
        beta: Tensor = topics @ self.words.T
        return beta

    def right_inverse(self, beta: Tensor) -> Tensor:
        """Return new topic embeddings for the initial β, whose values do not matter."""
        return _embeddings(len(beta))


def _embeddings(count: int) -> Tensor:
    """Return the initial weights of a linear layer, (count, EMBEDDING)."""
    weights: Tensor = torch.empty(count, EMBEDDING_DIM).uniform_(-1, 1) / EMBEDDING_DIM**0.5
    return weights

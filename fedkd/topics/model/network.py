"""Neural topic models on sparse bags of words.

ProdLDA (Srivastava & Sutton, "Autoencoding Variational Inference for Topic Models", ICLR 2017),
CombinedTM (Bianchi et al., "Pre-training is a Hot Topic", ACL 2021) and ZeroShotTM (Bianchi et al.,
"Cross-lingual Contextualized Topic Models with Zero-shot Learning", EACL 2021).
"""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float64Array
from fedkd._utils.compute_settings import default_device
from fedkd.models.determinism import fork_rng
from fedkd.models.hardware import use_hardware
from fedkd.topics.model.inputs import DocumentInputs, SparseBowBatch
from fedkd.topics.model.settings import TopicArchitecture

BATCH_SIZE = 1024  # for inference
NUM_POSTERIOR_SAMPLES = 10  # averaged for each document's word distribution


@dataclass(frozen=True)
class ForwardOutput:
    """Output of a topic network for one minibatch.

    Attributes:
        mean: Mean of the variational posterior q(z | document), shape (batch_size, num_topics).
        log_variance: Log variance of the posterior, shape (batch_size, num_topics).
        logits: Word logits, shape (batch_size, vocab_size).
    """

    mean: Tensor
    log_variance: Tensor
    logits: Tensor


class TopicNetwork(nn.Module):
    """Variational autoencoder implementing ProdLDA, CombinedTM or ZeroShotTM.

    The learned prior on z is initialized to the Laplace approximation of Dirichlet(1), with mean 0
    and variance 1 − 1/K (Srivastava & Sutton 2017, section 3.2). ``beta`` contains unnormalized
    topic-word weights, shape (num_topics, vocab_size). Words outside the boolean mask ``support``
    have logit −inf.
    """

    support: Tensor

    def __init__(self, config: TopicArchitecture) -> None:
        super().__init__()
        self.config = config
        first = config.hidden_sizes[0]
        last = config.hidden_sizes[-1]
        topics = config.num_topics
        fan_in = config.embedding_dim if config.inputs == "zero-shot" else config.vocab_size
        if config.inputs == "combined":
            fan_in += config.embedding_dim
        self.word_in = (
            _uniform(fan_in, config.vocab_size, first) if config.inputs != "zero-shot" else None
        )
        self.vector_in = (
            _uniform(fan_in, config.embedding_dim, first) if config.inputs != "bow" else None
        )
        self.first_bias = _uniform(fan_in, first)
        self.layers = nn.ModuleList([nn.Linear(a, b) for a, b in pairwise(config.hidden_sizes)])
        self.to_mean = nn.Linear(last, topics)
        self.to_log_variance = nn.Linear(last, topics)
        self.prior_mean = nn.Parameter(torch.zeros(topics))
        self.prior_variance = nn.Parameter(torch.full((topics,), 1 - 1 / topics))
        self.beta = nn.Parameter(nn.init.xavier_uniform_(torch.empty(topics, config.vocab_size)))
        for name, width in (
            ("mean", topics),
            ("log_variance", topics),
            ("word", config.vocab_size),
        ):
            self.register_buffer(f"{name}_center", torch.zeros(width))
            self.register_buffer(f"{name}_scale", torch.ones(width))
        self.register_buffer("support", torch.ones(config.vocab_size, dtype=torch.bool))
        self.masked = False

    @torch.no_grad()
    def start_from(self, topics: Float64Array) -> None:
        """Begin with these topics, shape (num_topics, vocab_size), whose rows have length 1.

        An encoder with one layer on word counts also begins by measuring the overlap with each.
        """
        weights = torch.from_numpy(topics).to(self.beta)
        count = len(weights)
        self.beta.copy_(F.normalize(weights + 1e-6, dim=0))
        if self.word_in is not None and not self.layers and len(self.first_bias) >= count:
            # These factors only let the topics outweigh the other, random weights.
            self.word_in[:, :count] = 10 * weights.T
            self.to_mean.weight[:, :count] = 3 * torch.eye(count)

    def restrict_vocabulary(self, support: Tensor) -> None:
        """Restrict the predicted words to a vocabulary mask, in both training and inference.

        Args:
            support: Boolean mask of the words to keep, shape (vocab_size,).
        """
        self.support.copy_(support)
        self.masked = not bool(support.all())

    def encode(self, bags: SparseBowBatch | None, vectors: Tensor | None) -> tuple[Tensor, Tensor]:
        """Map word counts and text embeddings to the posterior mean and log variance.

        Args:
            bags: Word counts, shape (batch_size, vocab_size), or None if unused.
            vectors: Text embeddings, shape (batch_size, embedding_dim), or None if unused.

        Returns:
            The mean and the log variance, each of shape (batch_size, num_topics).
        """
        hidden: Tensor = self.first_bias
        if self.word_in is not None and bags is not None:
            hidden = hidden + sparse_matmul(bags, self.word_in)
        if self.vector_in is not None and vectors is not None:
            # Embeddings have length 1, but the initialization assumes values of unit variance.
            scale = math.sqrt(self.config.embedding_dim)
            hidden = torch.addmm(hidden, vectors, self.vector_in, alpha=scale)
        hidden = F.softplus(hidden)
        for layer in self.layers:
            hidden = F.softplus(layer(hidden))
        hidden = F.dropout(hidden, self.config.dropout, self.training)
        mean = self._batch_norm("mean", self.to_mean(hidden))
        return mean, self._batch_norm("log_variance", self.to_log_variance(hidden))

    def decode(self, theta: Tensor) -> Tensor:
        """Return batch-normalized word logits, shape (batch_size, vocab_size).

        Args:
            theta: Topic proportions, shape (batch_size, num_topics).
        """
        logits = self._batch_norm("word", theta @ self.beta)
        return logits.masked_fill(~self.support, -math.inf) if self.masked else logits

    @torch.no_grad()
    def topic_words(self) -> Float64Array:
        """Return each topic's word distribution, shape (num_topics, vocab_size), in eval mode.

        Unlike the original code, this includes the decoder's batch norm. It rescales each word
        separately, so raw β values are not comparable across words.
        """
        logits = self.decode(torch.eye(len(self.beta)).to(self.beta))
        return np.asarray(torch.softmax(logits.cpu().double(), dim=1).numpy())

    @torch.no_grad()
    def posterior(self, documents: DocumentInputs) -> Tensor:
        """Return the mean and the standard deviation of z, shape (2, num_docs, num_topics)."""
        with use_network(self.eval()) as device:
            batches = documents.batches(BATCH_SIZE, self.beta.dtype, device)
            outputs = [torch.stack(self.encode(bags, vectors)).cpu() for bags, vectors in batches]
        mean, log_variance = torch.cat(outputs, dim=1)
        return torch.stack([mean, torch.exp(0.5 * log_variance)])

    def sample_proportions(self, documents: DocumentInputs, count: int) -> Iterator[Tensor]:
        """Yield ``count`` draws of the topic proportions, each of shape (num_docs, num_topics).

        All documents share the same fixed noise, so no result depends on the rest of its batch.
        """
        mean, std = self.posterior(documents)
        for noise in np.random.default_rng(0).standard_normal((count, len(self.beta))):
            yield torch.softmax(mean + std * torch.from_numpy(noise).to(std), dim=1)

    @torch.no_grad()
    def word_probs(self, documents: DocumentInputs, temperature: float) -> Float64Array:
        """Return each document's expected word distribution, shape (num_docs, vocab_size).

        This is a teacher's soft label, at the given softmax ``temperature``.
        """
        draws = self.sample_proportions(documents, NUM_POSTERIOR_SAMPLES)
        total = sum(torch.softmax(self.decode(theta) / temperature, dim=1) for theta in draws)
        return np.asarray(total, np.float64) / NUM_POSTERIOR_SAMPLES

    def forward(self, bags: SparseBowBatch | None, vectors: Tensor | None) -> ForwardOutput:
        """Encode the documents, sample z once and decode it into word logits.

        Args:
            bags: Word counts, shape (batch_size, vocab_size), or None if unused.
            vectors: Text embeddings, shape (batch_size, embedding_dim), or None if unused.
        """
        mean, log_variance = self.encode(bags, vectors)
        std = torch.exp(0.5 * log_variance)
        z = torch.addcmul(mean, torch.randn_like(std), std)
        theta = F.dropout(torch.softmax(z, dim=1), self.config.dropout, self.training)
        return ForwardOutput(mean, log_variance, self.decode(theta))

    def kl(self, mean: Tensor, log_variance: Tensor) -> Tensor:
        """Return KL(posterior ‖ prior) between diagonal Gaussians, summed over the batch.

        Args:
            mean: Posterior means, shape (batch_size, num_topics).
            log_variance: Posterior log variances, shape (batch_size, num_topics).
        """
        diff = mean - self.prior_mean
        ratio = (log_variance.exp() + diff * diff) / self.prior_variance
        constant = len(mean) * (self.prior_variance.log().sum() - self.config.num_topics)
        return 0.5 * (ratio.sum() - log_variance.sum() + constant)

    def _batch_norm(self, name: str, values: Tensor) -> Tensor:
        center = getattr(self, f"{name}_center")
        scale = getattr(self, f"{name}_scale")
        return F.batch_norm(values, center, scale, training=self.training)


def build_network(config: TopicArchitecture, seed: int) -> TopicNetwork:
    """Initialize a network from ``seed`` without changing the global random state."""
    with fork_rng(seed):
        return TopicNetwork(config)


def use_network(network: TopicNetwork) -> AbstractContextManager[torch.device]:
    """Move a network to ``run.device`` for the duration of the block, and yield that device."""
    device = default_device()
    is_unsupported = device.type == "mps" and network.first_bias.dtype == torch.float64
    return use_hardware(network, "model.batch_size", None if is_unsupported else device)


def sparse_matmul(bags: SparseBowBatch, matrix: Tensor) -> Tensor:
    """Compute ``bags @ matrix`` in time proportional to the number of nonzero counts.

    Args:
        bags: Word counts, shape (batch_size, vocab_size).
        matrix: Weights, shape (vocab_size, dim).

    Returns:
        The product, shape (batch_size, dim).
    """
    products = matrix.index_select(0, bags.word) * bags.count[:, None]
    return matrix.new_zeros(len(bags.length), matrix.shape[1]).index_add(0, bags.row, products)


def reconstruction_loss(logits: Tensor, bags: SparseBowBatch) -> Tensor:
    """Return the reconstruction loss −Σ_dv x_dv log softmax(logits_d)_v of the batch.

    Args:
        logits: Word logits, shape (batch_size, vocab_size).
        bags: Word counts x, shape (batch_size, vocab_size).
    """
    log_probs = torch.log_softmax(logits, dim=1)
    indices = bags.row * bags.vocab_size + bags.word
    return -torch.dot(log_probs.flatten().index_select(0, indices), bags.count)


def _uniform(fan_in: int, *size: int) -> nn.Parameter:
    bound = 1 / math.sqrt(fan_in)
    return nn.Parameter(torch.empty(*size).uniform_(-bound, bound))

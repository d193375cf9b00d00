"""What a trained topic network says of documents: posteriors, proportions, word distributions."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray, softmax
from fedkd.topics.metrics.perplexity import perplexity
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import TopicNetwork, check_documents

BATCH_SIZE = 1024
NUM_DRAWS = 10
SMOOTHING = 0.01


@torch.no_grad()
def infer_posterior(
    network: TopicNetwork, documents: DocumentInputs
) -> tuple[FloatArray, FloatArray]:
    """Return mean and log variance of q(z | document), each (documents, topics) float64."""
    check_documents(network, documents)
    network.eval()
    dtype = network.beta.dtype
    parts = [network.encode(bags, v) for _, bags, v in documents.batches(BATCH_SIZE, dtype)]
    mean, log_variance = (torch.cat([p[i] for p in parts]).double().numpy() for i in (0, 1))
    return mean, log_variance


def expected_proportions(
    mean: FloatArray, log_variance: FloatArray, noise: Iterable[FloatArray]
) -> Float64Array:
    """Return the mean of θ = softmax(μ + σ ε) over the draws ε of ``noise``, (documents, topics).

    Each ε has the shape of μ, or (topics,) to use one draw for all documents.
    """
    std, total, samples = np.exp(0.5 * log_variance), np.zeros(mean.shape), 0
    for draw in noise:
        total += softmax(mean + std * draw)
        samples += 1
    return total / samples


def infer_proportions(network: TopicNetwork, documents: DocumentInputs) -> Float64Array:
    """Return the expected topic proportions θ (documents, topics) over 10 draws."""
    mean, log_variance = infer_posterior(network, documents)
    generator = np.random.default_rng(0)
    noise = (generator.standard_normal(mean.shape) for _ in range(NUM_DRAWS))
    return expected_proportions(mean, log_variance, noise)


@torch.no_grad()
def word_distributions(
    network: TopicNetwork,
    mean: FloatArray,
    log_variance: FloatArray,
    *,
    samples: int,
    seed: int,
    temperature: float = 1.0,
    normalized: bool = True,
) -> FloatArray:
    """Return each document's expected word distribution, a teacher's soft label.

    Args:
        network: the trained topic model.
        mean: of the posterior, (documents, topics).
        log_variance: of the posterior, (documents, topics).
        samples: draws of θ to average over.
        seed: of the draws.
        temperature: T of softmax(logits / T).
        normalized: whether the decoder's batch norm is applied; the published code leaves it out
            for the teacher's soft label.

    Returns:
        Distributions (documents, words) float32, rows sum to one.
    """
    network.eval()
    generator = torch.Generator().manual_seed(seed)
    dtype = network.beta.dtype
    words = np.empty((len(mean), network.shape.vocab_size), np.float32)
    for start in range(0, len(mean), BATCH_SIZE):
        rows = slice(start, start + BATCH_SIZE)
        mu = torch.from_numpy(np.asarray(mean[rows])).to(dtype)
        std = torch.exp(0.5 * torch.from_numpy(np.asarray(log_variance[rows])).to(dtype))
        total = torch.zeros(len(mu), network.shape.vocab_size, dtype=dtype)
        for _ in range(samples):
            noise = torch.randn(mu.shape, generator=generator, dtype=dtype)
            theta = torch.softmax(mu + std * noise, dim=1)
            logits = network.decode(theta) if normalized else raw_logits(network, theta)
            total += torch.softmax(logits / temperature, dim=1)
        words[rows] = (total / samples).numpy()
    return words


def raw_logits(network: TopicNetwork, theta: Tensor) -> Tensor:
    """Return θβ (documents, words) without the decoder's batch norm, −inf off the support."""
    return (theta @ network.beta).masked_fill(~network.support, -torch.inf)


@torch.no_grad()
def topic_word_scores(network: TopicNetwork) -> FloatArray:
    """Return what each topic's words rank by, (topics, words) float64; −inf off the support."""
    scores = network.eval().topic_scores().masked_fill(~network.support, -torch.inf)
    ranks: FloatArray = scores.double().numpy()
    return ranks


@dataclass(frozen=True)
class HeldOutLikelihood:
    """Σ_v x_v log p_v and Σ_v x_v of each held-out document, both (documents,)."""

    log_likelihood: Float64Array
    num_tokens: Float64Array

    def perplexity(self, documents: BoolArray | None = None) -> float:
        """Return the perplexity per word, of all documents or of those marked (documents,)."""
        rows = slice(None) if documents is None else documents
        return perplexity(
            float(self.log_likelihood[rows].sum()), float(self.num_tokens[rows].sum())
        )


def evaluate_likelihood(network: TopicNetwork, documents: DocumentInputs) -> HeldOutLikelihood:
    """Return how likely the model holds each document, over 10 draws of its topic proportions."""
    mean, log_variance = infer_posterior(network, documents)
    words = word_distributions(network, mean, log_variance, samples=NUM_DRAWS, seed=0)
    return held_out_likelihood(words, documents.bags)


def held_out_likelihood(words: FloatArray, bags: csr_array) -> HeldOutLikelihood:
    """Return the likelihood of ``bags`` under word distributions, both (documents, words).

    Each distribution is mixed with 1 % of the uniform one: a word that a client never saw would
    otherwise make its perplexity infinite.
    """
    smoothed = (1 - SMOOTHING) * np.asarray(words, np.float64) + SMOOTHING / words.shape[1]
    return HeldOutLikelihood(log_likelihoods(smoothed, bags), np.asarray(bags.sum(1), np.float64))


def log_likelihoods(words: FloatArray, bags: csr_array) -> Float64Array:
    """Return Σ_v x_v log p_v of each document (documents,); −inf where an unseen word occurs."""
    row = np.repeat(np.arange(bags.shape[0]), np.diff(bags.indptr))
    with np.errstate(divide="ignore"):
        logs = np.log(words[row, bags.indices].astype(np.float64))
    total: Float64Array = np.zeros(bags.shape[0])
    np.add.at(total, row, bags.data * logs)
    return total

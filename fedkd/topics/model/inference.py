"""Infer posteriors, topic proportions and word distributions with a trained topic model."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray, softmax
from fedkd.errors import DataError
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.lda import LDA, fold_in
from fedkd.topics.model.network import TopicNetwork, check_documents, use_network

TopicModel = TopicNetwork | LDA
BATCH_SIZE = 1024
NUM_DRAWS = 10
SMOOTHING = 0.01


@torch.no_grad()
def infer_posterior(
    network: TopicNetwork, documents: DocumentInputs
) -> tuple[FloatArray, FloatArray]:
    """Return the posterior mean and log variance, each float64 of shape (num_docs, num_topics)."""
    check_documents(network, documents)
    network.eval()
    with use_network(network) as device:
        batches = documents.batches(BATCH_SIZE, network.beta.dtype, device)
        outputs = [torch.stack(network.encode(bags, vectors)).cpu() for _, bags, vectors in batches]
    mean, log_variance = torch.cat(outputs, dim=1).double().numpy()
    return mean, log_variance


def expected_proportions(
    mean: FloatArray, log_variance: FloatArray, noise: Iterable[FloatArray]
) -> Float64Array:
    """Average the topic proportions softmax(μ + σ ε) over the samples ε in ``noise``.

    Args:
        mean: Posterior means μ, shape (num_docs, num_topics).
        log_variance: Posterior log variances log σ², shape (num_docs, num_topics).
        noise: Standard normal samples, each of shape (num_docs, num_topics), or (num_topics,) to
            share it across documents.

    Returns:
        Topic proportions, shape (num_docs, num_topics).
    """
    std = np.exp(0.5 * log_variance)
    total = np.zeros(mean.shape)
    samples = 0
    for epsilon in noise:
        total += softmax(mean + std * epsilon)
        samples += 1
    return total / samples


def infer_proportions(model: TopicModel, documents: DocumentInputs) -> Float64Array:
    """Estimate the expected topic proportions, shape (num_docs, num_topics)."""
    if isinstance(model, LDA):
        return fold_in(documents.bags, model.topics, model.alpha)
    mean, log_variance = infer_posterior(model, documents)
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
    """Estimate each document's expected word distribution, used as a teacher's soft label.

    Args:
        network: Trained topic model.
        mean: Posterior means, shape (num_docs, num_topics).
        log_variance: Posterior log variances, shape (num_docs, num_topics).
        samples: Number of posterior samples to average.
        seed: Random seed for sampling.
        temperature: Softmax temperature of the word logits.
        normalized: Whether to apply the decoder's batch norm, which Adhya & Sanyal's code omits.

    Returns:
        Probabilities, float32 of shape (num_docs, vocab_size).
    """
    network.eval()
    generator = torch.Generator().manual_seed(seed)
    dtype = network.beta.dtype
    words = np.empty((len(mean), network.config.vocab_size), np.float32)
    with use_network(network) as device:
        for start in range(0, len(mean), BATCH_SIZE):
            batch = slice(start, start + BATCH_SIZE)
            mu = torch.from_numpy(np.asarray(mean[batch])).to(dtype)
            std = torch.exp(0.5 * torch.from_numpy(np.asarray(log_variance[batch])).to(dtype))
            total = torch.zeros(len(mu), network.config.vocab_size, dtype=dtype, device=device)
            for _ in range(samples):
                noise = torch.randn(mu.shape, generator=generator, dtype=dtype)
                theta = torch.softmax(mu + std * noise, dim=1).to(device)
                logits = network.decode(theta) if normalized else raw_logits(network, theta)
                total += torch.softmax(logits / temperature, dim=1)
            words[batch] = (total / samples).cpu().numpy()
    return words


def raw_logits(network: TopicNetwork, theta: Tensor) -> Tensor:
    """Return the word logits θβ without the decoder's batch norm. Masked words get −inf.

    Args:
        network: The topic model, which holds β.
        theta: Topic proportions θ, shape (num_docs, num_topics).

    Returns:
        Logits of shape (num_docs, vocab_size).
    """
    return (theta @ network.beta).masked_fill(~network.support, -torch.inf)


@torch.no_grad()
def topic_word_scores(model: TopicModel, *, raw: bool = False) -> FloatArray:
    """Return each topic's word logits, shape (num_topics, vocab_size). Masked words get −inf.

    With ``raw``, a network's words are scored by β without batch norm, as in the code of Adhya &
    Sanyal. It makes no difference for LDA.
    """
    if isinstance(model, LDA):
        return np.log(model.topics)
    logits = model.beta.detach() if raw else model.eval().topic_scores()
    scores = logits.masked_fill(~model.support, -torch.inf)
    return np.asarray(scores.double().numpy())


@dataclass(frozen=True)
class HeldOutLikelihood:
    """Log-likelihood and token count of each test document, both of shape (num_docs,)."""

    log_likelihood: Float64Array
    num_tokens: Float64Array

    def perplexity(self, documents: BoolArray | None = None) -> float:
        """Return the per-token perplexity.

        Args:
            documents: Mask of the documents to include, shape (num_docs,), or None for all.
        """
        mask = slice(None) if documents is None else documents
        return perplexity(
            float(self.log_likelihood[mask].sum()), float(self.num_tokens[mask].sum())
        )


def evaluate_likelihood(model: TopicModel, documents: DocumentInputs) -> HeldOutLikelihood:
    """Estimate each document's log-likelihood, for a network from ``NUM_DRAWS`` samples."""
    if isinstance(model, LDA):
        mixtures = infer_proportions(model, documents) @ model.topics
        return held_out_likelihood(mixtures, documents.bags)
    mean, log_variance = infer_posterior(model, documents)
    words = word_distributions(model, mean, log_variance, samples=NUM_DRAWS, seed=0)
    return held_out_likelihood(words, documents.bags)


def held_out_likelihood(words: FloatArray, bags: csr_array) -> HeldOutLikelihood:
    """Score word counts under predicted word distributions.

    Distributions are smoothed with 1% uniform mass to keep the perplexity finite on unseen words.

    Args:
        words: Word probabilities, shape (num_docs, vocab_size).
        bags: Held-out word counts, shape (num_docs, vocab_size).
    """
    row = np.repeat(np.arange(bags.shape[0]), np.diff(bags.indptr))
    probs = words[row, bags.indices].astype(np.float64)
    log_probs = np.log((1 - SMOOTHING) * probs + SMOOTHING / words.shape[1])
    total = np.bincount(row, bags.data * log_probs, bags.shape[0]).astype(np.float64)
    return HeldOutLikelihood(total, np.asarray(bags.sum(1), np.float64))


def perplexity(log_likelihood: float, num_tokens: float) -> float:
    """Return the per-token perplexity, given the total log-likelihood in nats.

    Raises:
        DataError: If the log-likelihood is positive or NaN, or there are no tokens.
    """
    if not num_tokens > 0 or not log_likelihood <= 0:
        raise DataError(
            "Perplexity needs a log-likelihood <= 0 and a positive token count, got $value.",
            code="undefined_perplexity",
            value=(log_likelihood, num_tokens),
            hint="Check that the test documents contain in-vocabulary words.",
        )
    return float(np.exp(-log_likelihood / num_tokens))

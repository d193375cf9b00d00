"""Tests for the topic distillation loss against the formulas of Adhya & Sanyal."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from fedkd.models.determinism import fork_rng
from fedkd.topics.alignment import TopicAggregator
from fedkd.topics.loss import StudentObjective, TopicTargets
from fedkd.topics.method import TopicMethod
from fedkd.topics.model.inference import infer_posterior, raw_logits, word_distributions
from fedkd.topics.model.network import build_network
from fedkd.topics.model.settings import TrainingSettings
from fedkd.topics.model.training import negative_elbo, train_network
from tests.topics.synthetic import (
    NUM_TOPICS,
    VOCAB_SIZE,
    make_architecture,
    make_documents,
    to_dense,
)


def make_loss(targets, temperature=1.0, **options):
    method = TopicMethod(temperature=temperature, latent_weight=1.0, **options)
    return StudentObjective(targets, method)


def paper_loss(student, output, dense, teacher, *, alpha, temperature):
    """Compute (1 − α)(RL + KL) + α(W₂² + T² CE) without using fedkd's loss functions."""
    p = torch.softmax(output.logits, dim=1)
    reconstruction = -(dense * torch.log(p)).sum()
    variance, log_variance = torch.exp(output.log_variance), output.log_variance
    v, m = student.prior_variance, student.prior_mean
    kl = 0.5 * (variance / v + (m - output.mean) ** 2 / v - 1 + torch.log(v) - log_variance).sum()
    mean, log_variance, soft = teacher
    std, teacher_std = torch.sqrt(variance), torch.sqrt(torch.exp(log_variance))
    # The trace formula of two diagonal covariances.
    trace = variance + teacher_std**2 - 2 * std * teacher_std
    w2 = ((output.mean - mean) ** 2).sum() + trace.sum()
    ce = -(soft * torch.log(torch.softmax(output.logits / temperature, dim=1))).sum()
    return (1 - alpha) * (reconstruction + kl) + alpha * (w2 + temperature**2 * ce)


@pytest.mark.parametrize("soft_label", ["bn", "repo"])
def test_single_teacher_topic_distillation_loss_and_gradient_match_paper(soft_label):
    data = make_documents(dtype="float64")
    teacher = build_network(make_architecture("combined"), 1).double()
    train_network(teacher, data, TrainingSettings(3), seed=1)
    student = build_network(make_architecture(), 2).double().train()
    _, bags, vectors = next(data.batches(len(data), torch.float64))
    with fork_rng(7):
        output = student(bags, vectors)
    mean, log_variance = infer_posterior(teacher, data)
    theta = torch.softmax(torch.from_numpy(mean), dim=1)
    normalized = soft_label == "bn"
    with torch.no_grad():
        logits = teacher.decode(theta) if normalized else raw_logits(teacher, theta)
        soft = torch.softmax(logits / 2.0, dim=1)
    # Aggregating a single client must not change its predictions.
    aggregator = TopicAggregator(len(data), VOCAB_SIZE, NUM_TOPICS)
    aggregator.add(3.0, soft.numpy(), mean, np.exp(0.5 * log_variance))
    consensus = aggregator.consensus()
    targets = TopicTargets(
        *(torch.from_numpy(x) for x in (consensus.word_probs, consensus.mean, consensus.std))
    )
    loss, terms = make_loss(targets, alpha=0.6, temperature=2.0)(
        student, output, bags, torch.arange(len(data))
    )
    teacher_output = (torch.from_numpy(mean), torch.from_numpy(log_variance), soft)
    paper = paper_loss(student, output, to_dense(bags), teacher_output, alpha=0.6, temperature=2.0)
    torch.testing.assert_close(loss, paper, rtol=1e-10, atol=1e-10)
    parameters = list(student.parameters())
    gradients = torch.autograd.grad(loss, parameters, retain_graph=True)
    for a, b in zip(gradients, torch.autograd.grad(paper, parameters), strict=True):
        torch.testing.assert_close(a, b, rtol=1e-10, atol=1e-10)
    assert set(terms) == {"reconstruction", "kl", "cross_entropy", "transport"}
    # With zero variance, sampling from the posterior is the same as decoding its mean.
    sampled = word_distributions(
        teacher,
        mean,
        np.full_like(mean, -1e9),
        samples=1,
        seed=0,
        temperature=2.0,
        normalized=normalized,
    )
    np.testing.assert_allclose(sampled, soft.numpy(), atol=1e-6)


@pytest.fixture(scope="module")
def forward_pass():
    """Return the loss arguments for an untrained student: network, output, bags and indices."""
    data = make_documents()
    network = build_network(make_architecture(), 2).train()
    _, bags, vectors = next(data.batches(len(data)))
    return network, network(bags, vectors), bags, torch.arange(len(data))


def uniform(indices, columns):
    return torch.full((len(indices), columns), 1 / columns)


def test_zero_alpha_reduces_loss_to_negative_elbo(forward_pass):
    targets = TopicTargets(uniform(forward_pass[3], VOCAB_SIZE))
    loss, _ = make_loss(targets, alpha=0.0)(*forward_pass)
    assert torch.equal(loss, negative_elbo(*forward_pass)[0])


def test_distillation_reduces_kl_to_teacher():
    data = make_documents()
    teacher = build_network(make_architecture("combined"), 1)
    train_network(teacher, data, TrainingSettings(30, 32), seed=1)
    soft = word_distributions(teacher, *infer_posterior(teacher, data), samples=4, seed=0)
    distillation = make_loss(TopicTargets(torch.from_numpy(soft)), alpha=0.9)
    divergence = []
    for objective in (negative_elbo, distillation):
        student = build_network(make_architecture(), 2)
        train_network(student, data, TrainingSettings(30, 32), seed=2, objective=objective)
        words = word_distributions(student, *infer_posterior(student, data), samples=4, seed=0)
        divergence.append(float((soft * (np.log(soft) - np.log(words))).sum(axis=1).mean()))
    assert divergence[1] < divergence[0]

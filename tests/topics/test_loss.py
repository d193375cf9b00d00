"""With one teacher the loss and its gradient are the paper's."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from fedkd.models.determinism import fork_rng
from fedkd.topics.aggregation import TopicAggregator
from fedkd.topics.loss import DistillationSchedule, TopicDistillationLoss, TopicTargets
from fedkd.topics.model.inference import infer_posterior, raw_logits, word_distributions
from fedkd.topics.model.network import build_network
from fedkd.topics.model.settings import TrainingSettings
from fedkd.topics.model.training import negative_elbo, train_network
from tests.topics.small_topics import TOPICS, WORDS, documents, shape


def paper_loss(student, output, dense, teacher, *, alpha, temperature):
    """Write out (1 − α)(RL + KL) + α(W₂² + T² CE) with nothing of the library's own."""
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


def paper_options(student, output, dense, teacher, *, alpha, temperature):
    """Write out what the paper's code does with topic vectors, and with means and log variances.

    As meant: the code compares the student's variances with the teacher's log variances.
    """
    elbo = paper_loss(student, output, dense, teacher[:3], alpha=0.0, temperature=1.0)
    mean, log_variance, _, draw = teacher
    soft = torch.softmax(draw / temperature, dim=1)
    theta = torch.softmax(output.z / temperature, dim=1)
    cross_entropy = temperature**2 * -(soft * torch.log(theta)).sum(dim=1)
    topic_vectors = alpha * temperature**2 * cross_entropy.sum() + (1 - alpha) * elbo
    squared_error = torch.nn.MSELoss()
    distance = squared_error(output.mean, mean) + squared_error(output.log_variance, log_variance)
    return topic_vectors, elbo + len(dense) * alpha * distance


@pytest.mark.parametrize("soft_label", ["bn", "repo"])
def test_one_teacher_is_the_paper(soft_label):
    data = documents(dtype="float64")
    teacher = build_network(shape("combined"), 1).double()
    train_network(teacher, data, TrainingSettings(3), seed=1)
    student = build_network(shape(), 2).double().train()
    _, bags, vectors = next(data.batches(len(data), torch.float64))
    with fork_rng(7):
        output = student(bags, vectors)
    mean, log_variance = infer_posterior(teacher, data)
    theta = torch.softmax(torch.from_numpy(mean), dim=1)
    normalized = soft_label == "bn"
    with torch.no_grad():
        logits = teacher.decode(theta) if normalized else raw_logits(teacher, theta)
        soft = torch.softmax(logits / 2.0, dim=1)
    # Through the federation's aggregate, with one client.
    aggregator = TopicAggregator(len(data), WORDS, TOPICS)
    aggregator.add(np.full(len(data), 3.0), soft.numpy(), mean, np.exp(0.5 * log_variance))
    consensus = aggregator.consensus()
    targets = TopicTargets(
        *(torch.from_numpy(x) for x in (consensus.word_probs, consensus.mean, consensus.std))
    )
    loss, terms = TopicDistillationLoss(targets, alpha=0.6, temperature=2.0)(
        student, output, bags, torch.arange(len(data))
    )
    answer = (torch.from_numpy(mean), torch.from_numpy(log_variance), soft)
    paper = paper_loss(student, output, bags.to_dense(), answer, alpha=0.6, temperature=2.0)
    torch.testing.assert_close(loss, paper, rtol=1e-10, atol=1e-10)
    leaves = list(student.parameters())
    gradients = torch.autograd.grad(loss, leaves, retain_graph=True)
    for a, b in zip(gradients, torch.autograd.grad(paper, leaves), strict=True):
        torch.testing.assert_close(a, b, rtol=1e-10, atol=1e-10)
    assert set(terms) == {"reconstruction", "kl", "cross_entropy", "transport"}
    # A single draw at the posterior's mean is what the samplers give without deviation.
    drawn = word_distributions(
        teacher,
        mean,
        np.full_like(mean, -1e9),
        samples=1,
        seed=0,
        temperature=2.0,
        normalized=normalized,
    )
    np.testing.assert_allclose(drawn, soft.numpy(), atol=1e-6)


@pytest.fixture(scope="module")
def forward_pass():
    """An untrained student, its output on small documents, the bags, and the rows."""
    data = documents()
    network = build_network(shape(), 2).train()
    _, bags, vectors = next(data.batches(len(data)))
    return network, network(bags, vectors), bags, torch.arange(len(data))


def uniform(rows, columns):
    return torch.full((len(rows), columns), 1 / columns)


def test_options_are_those_of_the_papers_code():
    data, draw = documents(dtype="float64"), np.random.default_rng(0)
    student = build_network(shape(), 2).double().train()
    _, bags, vectors = next(data.batches(len(data), torch.float64))
    with fork_rng(7):
        output = student(bags, vectors)
    mean, log_variance, z = (
        torch.from_numpy(draw.standard_normal((len(data), TOPICS))) for _ in range(3)
    )
    words, rows = uniform(output.z, WORDS), torch.arange(len(data))
    alpha, temperature = 0.6, 2.0
    teacher = mean, log_variance, words, z
    published = paper_options(
        student, output, bags.to_dense(), teacher, alpha=alpha, temperature=temperature
    )
    vectors_targets = TopicTargets(words, proportions=torch.softmax(z / temperature, dim=1))
    topic_vectors = TopicDistillationLoss(
        vectors_targets,
        alpha=alpha,
        temperature=temperature,
        proportions_weight=temperature**2,  # the code multiplies by T² twice
        use_word_loss=False,
    )
    # The code adds its squared error to a whole ELBO; the same up to a factor, at another alpha.
    latent_targets = TopicTargets(words, mean=mean, std=torch.exp(log_variance / 2))
    latents = TopicDistillationLoss(
        latent_targets, alpha=alpha / (1 + alpha), latent_loss="squared-error", use_word_loss=False
    )
    leaves = list(student.parameters())
    for ours, factor, theirs in zip(
        (topic_vectors, latents), (1.0, 1 + alpha), published, strict=True
    ):
        loss = factor * ours(student, output, bags, rows)[0]
        torch.testing.assert_close(loss, theirs, rtol=1e-10, atol=1e-10)
        pairs = (
            torch.autograd.grad(x, leaves, retain_graph=True, allow_unused=True)
            for x in (loss, theirs)
        )
        for a, b in zip(*pairs, strict=True):
            torch.testing.assert_close(a, b, rtol=1e-10, atol=1e-10)


def test_soft_proportions_average_the_barycenters_draws():
    mean = np.array([[1.0, 0.0, -1.0], [0.0, 0.0, 4.0]])
    for std, tolerance in ((0.0, 1e-9), (0.01, 0.02)):
        aggregator = TopicAggregator(2, 0, 3)
        aggregator.add(np.ones(2), np.ones((2, 0)), mean, np.full_like(mean, std))
        theta = aggregator.consensus().proportions(2.0, seed=0)
        sharp = torch.softmax(torch.from_numpy(mean) / 2.0, dim=1).numpy()
        np.testing.assert_allclose(theta, sharp, atol=tolerance)


@pytest.mark.parametrize("epochs", [0, 2, 5])
def test_teachers_may_speak_in_the_first_epochs_alone(epochs):
    data, settings = documents(), TrainingSettings(5, 32)
    distillation = TopicDistillationLoss(TopicTargets(uniform(range(len(data)), WORDS)), alpha=0.9)
    first = DistillationSchedule(distillation, epochs)
    history = train_network(
        build_network(shape(), 2),
        data,
        settings,
        seed=2,
        objective=first,
        on_epoch_start=first.on_epoch_start,
    )
    assert ["cross_entropy" in epoch for epoch in history] == [e < epochs for e in range(5)]
    same = {0: negative_elbo, 5: distillation}.get(epochs)
    if same is not None:
        network = build_network(shape(), 2)
        assert history == train_network(network, data, settings, seed=2, objective=same)


def test_without_a_teacher_it_is_the_elbo(forward_pass):
    targets = TopicTargets(uniform(forward_pass[3], WORDS))
    loss, _ = TopicDistillationLoss(targets, alpha=0.0)(*forward_pass)
    assert torch.equal(loss, negative_elbo(*forward_pass)[0])


def test_distillation_brings_a_student_closer_to_its_teacher():
    data = documents()
    teacher = build_network(shape("combined"), 1)
    train_network(teacher, data, TrainingSettings(30, 32), seed=1)
    soft = word_distributions(teacher, *infer_posterior(teacher, data), samples=4, seed=0)
    distillation = TopicDistillationLoss(TopicTargets(torch.from_numpy(soft)), alpha=0.9)
    divergence = []
    for objective in (negative_elbo, distillation):
        student = build_network(shape(), 2)
        train_network(student, data, TrainingSettings(30, 32), seed=2, objective=objective)
        words = word_distributions(student, *infer_posterior(student, data), samples=4, seed=0)
        divergence.append(float((soft * (np.log(soft) - np.log(words))).sum(axis=1).mean()))
    assert divergence[1] < divergence[0]

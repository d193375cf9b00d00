"""The student's losses equal their formulas, computed with ``torch.distributions``."""

import pytest
import torch
from torch.distributions import Normal, kl_divergence

from fedkd.topics.loss import StudentObjective
from fedkd.topics.method import TopicMethod
from fedkd.topics.model.network import build_network
from fedkd.topics.model.training import negative_elbo
from tests.topics.synthetic import (
    NUM_TOPICS,
    VOCAB_SIZE,
    make_architecture,
    make_documents,
    to_dense,
)

INDICES = torch.tensor([7, 2, 9, 0, 4])
LABELS = torch.rand(10, VOCAB_SIZE, dtype=torch.float64).pow(4)
LABELS /= LABELS.sum(dim=1, keepdim=True)
POSTERIOR = torch.rand(2, 10, NUM_TOPICS, dtype=torch.float64)


@pytest.fixture(scope="module")
def batch():
    """The arguments of an objective."""
    network = build_network(make_architecture("combined"), 0).double()
    documents = make_documents(10, dtype="float64").select(INDICES.numpy())
    bags, vectors = next(documents.batches(5, torch.float64))
    return network, network(bags, vectors), bags, INDICES


def terms(batch, temperature):
    """Return the negative ELBO, the word cross-entropy and the squared 2-Wasserstein distance."""
    network, output, bags, _ = batch
    std = (output.log_variance / 2).exp()
    prior = Normal(network.prior_mean, network.prior_variance.sqrt())
    elbo = kl_divergence(Normal(output.mean, std), prior).sum()
    elbo = elbo - (to_dense(bags) * output.logits.log_softmax(1)).sum()
    words = -(LABELS[INDICES] * (output.logits / temperature).log_softmax(1)).sum()
    distance = (torch.stack([output.mean, std]) - POSTERIOR[:, INDICES]).square().sum()
    return elbo, words, distance


def test_undistilled_loss_is_the_negative_elbo(batch):
    torch.testing.assert_close(negative_elbo(*batch), terms(batch, 1)[0])


@pytest.mark.parametrize("weight", [0, 0.3])
def test_sharp_label_counts_as_ten_words(batch, weight):
    elbo, words, distance = terms(batch, 1)  # Only the teachers have a temperature.
    posterior = POSTERIOR if weight else None
    objective = StudentObjective(TopicMethod(temperature=0.25), LABELS, weight, posterior)
    torch.testing.assert_close(objective(*batch), elbo + 10 * words + weight * distance)


@pytest.mark.parametrize(
    ("settings", "alpha", "temperature"),
    [({}, 0.9, 2), ({"alpha": 0.4, "temperature": 3}, 0.4, 3)],
)
def test_literal_loss_is_that_of_the_paper(batch, settings, alpha, temperature):
    elbo, words, distance = terms(batch, temperature)
    objective = StudentObjective(TopicMethod(loss="paper", **settings), LABELS, 1, POSTERIOR)
    expected = (1 - alpha) * elbo + alpha * (distance + temperature**2 * words)
    torch.testing.assert_close(objective(*batch), expected)


def test_wasserstein_term_is_on_by_default_only_with_one_teacher():
    assert [TopicMethod().wasserstein_weight(count) for count in (1, 2)] == [1, 0]
    assert TopicMethod(latent_weight=0).wasserstein_weight(1) == 0
    assert TopicMethod(control="uniform").wasserstein_weight(1) == 0

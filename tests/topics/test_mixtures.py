"""Tests for the NeuralLDA and ETM baselines against their published definitions."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from fedkd.models.determinism import fork_rng
from fedkd.topics.model.inference import topic_word_scores
from fedkd.topics.model.mixtures import ETM, NeuralLDA
from fedkd.topics.model.network import build_network
from fedkd.topics.model.settings import TrainingSettings
from fedkd.topics.model.training import negative_elbo, train_network
from tests.topics.synthetic import NUM_TOPICS, make_architecture, make_documents, to_dense


@pytest.mark.parametrize("kind", [NeuralLDA, ETM])
def test_decoder_output_is_mixture_of_topics(kind):
    data = make_documents()
    network = build_network(make_architecture("bow"), 0, kind)
    history = train_network(network, data, TrainingSettings(20, 32), seed=0)
    topics = np.exp(topic_word_scores(network))
    topics /= topics.sum(axis=1, keepdims=True)
    with torch.no_grad():
        words = torch.softmax(network.decode(torch.eye(NUM_TOPICS)), dim=1).numpy()
        mixed = torch.softmax(
            network.decode(torch.full((1, NUM_TOPICS), 1 / NUM_TOPICS)), dim=1
        ).numpy()
    np.testing.assert_allclose(words, topics, atol=1e-6)
    np.testing.assert_allclose(mixed[0], topics.mean(axis=0), atol=1e-6)
    assert history[-1]["reconstruction"] < history[0]["reconstruction"]


def test_etm_loss_matches_paper():
    data = make_documents(dtype="float64")
    network = build_network(make_architecture("bow"), 3, ETM).double().train()
    state = network.state_dict()
    _, bags, _ = next(data.batches(len(data), torch.float64))
    with fork_rng(7):
        output = network(bags, None)
        loss = negative_elbo(network, output, bags, torch.arange(len(data)))[0].item()
    dense = to_dense(bags)
    frequencies = dense / dense.sum(dim=1, keepdim=True)
    hidden = torch.nn.functional.softplus(frequencies @ state["word_in"] + state["first_bias"])
    mean, log_variance = (
        hidden @ state[f"to_{name}.weight"].T + state[f"to_{name}.bias"]
        for name in ("mean", "log_variance")
    )
    with fork_rng(7):
        theta = torch.softmax(mean + (log_variance / 2).exp() * torch.randn_like(mean), dim=1)
    topics = state["parametrizations.beta.original"]
    beta = torch.softmax(topics @ state["parametrizations.beta.0.words"].T, dim=1)
    kl = -0.5 * (1 + log_variance - mean**2 - log_variance.exp()).sum()
    assert loss == pytest.approx(float(kl - (dense * torch.log(theta @ beta)).sum()), rel=1e-6)


def test_neural_lda_normalizes_each_word_over_the_topics():
    network = build_network(make_architecture("bow"), 3, NeuralLDA).double().train()
    beta, theta = (
        network.beta.detach(),
        torch.full((1, NUM_TOPICS), 1 / NUM_TOPICS, dtype=torch.float64),
    )
    normalized = (beta - beta.mean(0)) / (beta.var(0, unbiased=False) + 1e-5).sqrt()
    with torch.no_grad():
        words = network.decode(theta).exp()
    torch.testing.assert_close(
        words, theta @ torch.softmax(normalized, dim=1), rtol=1e-6, atol=1e-8
    )

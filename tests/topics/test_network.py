"""Tests for the neural topic model's architecture and training."""

import numpy as np
import pytest
import torch

from fedkd._utils.arrays import softmax
from fedkd.errors import ModelError
from fedkd.models.determinism import fork_rng
from fedkd.topics.config import TopicModelConfig, TopicsConfig
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import build_network, reconstruction_loss, sparse_matmul
from fedkd.topics.model.settings import TopicArchitecture, student_settings, teacher_settings
from fedkd.topics.model.training import negative_elbo, train_alone, train_network
from tests.errors import raises
from tests.topics.synthetic import (
    EMBEDDING_DIM,
    NUM_TOPICS,
    VOCAB_SIZE,
    make_architecture,
    make_documents,
    make_settings,
    to_dense,
)

# (vocab size, topics, layers, student parameters) in Adhya & Sanyal's code.
PUBLISHED = [
    (1612, 20, 1, 717_420),
    (1612, 50, 1, 862_620),
    (1612, 100, 5, 1_104_620),
    (1696, 10, 4, 703_880),
    (1696, 20, 5, 754_800),
    (1696, 50, 2, 907_560),
    (1696, 100, 3, 1_162_160),
]
COLLAPSED = [274, 329, 460, 296, 325, 352, 457]  # thousands
NARROW = [85, 139, 230, 68, 87, 144, 239]


@pytest.mark.parametrize("index", range(len(PUBLISHED)))
def test_parameter_counts_match_reference_implementation(index):
    words, topics, layers, student = PUBLISHED[index]

    def count(inputs, *sizes):
        network = build_network(TopicArchitecture(inputs, words, topics, *sizes), 0)
        return sum(weights.numel() for weights in network.parameters())

    hidden = (100,) * layers
    assert round(count("combined", 768, hidden) / 1000) == COLLAPSED[index]
    assert count("zero-shot", 384, (words,)) == student
    assert round(count("zero-shot", 384, (100, 100)) / 1000) == NARROW[index]


def test_sparse_layer_and_likelihood_equal_dense_ones():
    data = make_documents(dtype="float64")
    bags, _ = next(data.batches(len(data), torch.float64))
    dense = torch.from_numpy(data.bags.toarray())
    assert torch.equal(to_dense(bags), dense)
    weight = torch.randn(VOCAB_SIZE, 5, dtype=torch.float64, requires_grad=True)
    logits = torch.randn(len(data), VOCAB_SIZE, dtype=torch.float64, requires_grad=True)
    for sparse, reference, leaf in (
        (sparse_matmul(bags, weight).square().sum(), (dense @ weight).square().sum(), weight),
        (reconstruction_loss(logits, bags), -(dense * torch.log_softmax(logits, 1)).sum(), logits),
    ):
        torch.testing.assert_close(sparse, reference, rtol=1e-12, atol=1e-12)
        gradients = (torch.autograd.grad(x, leaf)[0] for x in (sparse, reference))
        torch.testing.assert_close(*gradients, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("inputs", ["bow", "combined", "zero-shot"])
def test_topic_model_forward_pass_matches_reference_and_updates_batch_norm_once(inputs):
    data = make_documents(dtype="float64")
    network = build_network(make_architecture(inputs, hidden_sizes=(8, 7)), 3).double().train()
    state = {k: v.clone() for k, v in network.state_dict().items()}
    bags, vectors = next(data.batches(len(data), torch.float64))
    with fork_rng(7):
        output = network(bags, vectors)

    def norm(values):  # Batch normalization without affine parameters.
        return (values - values.mean(0)) / (values.var(0, unbiased=False) + 1e-5).sqrt()

    parts = {"word_in": to_dense(bags), "vector_in": vectors * EMBEDDING_DIM**0.5}
    pre_activation = state["first_bias"] + sum(x @ state[k] for k, x in parts.items() if k in state)
    hidden = torch.nn.functional.softplus(pre_activation)
    hidden = torch.nn.functional.softplus(
        hidden @ state["layers.0.weight"].T + state["layers.0.bias"]
    )
    with fork_rng(7):
        hidden = torch.nn.functional.dropout(hidden, 0.2)
        mean, log_variance = (
            norm(hidden @ state[f"to_{n}.weight"].T + state[f"to_{n}.bias"])
            for n in ("mean", "log_variance")
        )
        z = mean + (log_variance / 2).exp() * torch.randn_like(mean)
        theta = torch.nn.functional.dropout(torch.softmax(z, 1), 0.2)
    logits = theta @ state["beta"]
    for computed, reference in (
        (output.mean, mean),
        (output.log_variance, log_variance),
        (output.logits, norm(logits)),
        (network.word_center, 0.1 * logits.mean(0)),
        (network.word_scale, 0.9 + 0.1 * logits.var(0)),
    ):
        torch.testing.assert_close(computed, reference, rtol=1e-10, atol=1e-10)
    learned = {name for name, _ in network.named_parameters()}
    assert {"prior_mean", "prior_variance"} <= learned
    assert not any("center" in name or "scale" in name for name in learned)


def test_prior_is_laplace_approximation_and_kl_is_exact():
    network = build_network(make_architecture(), 0)
    assert (network.prior_mean == 0).all()
    assert torch.allclose(network.prior_variance, torch.tensor(1 - 1 / NUM_TOPICS))
    mean, log_variance = torch.randn(7, NUM_TOPICS), torch.randn(7, NUM_TOPICS)
    normal = torch.distributions.Normal
    posterior = normal(mean, (log_variance / 2).exp())
    prior = normal(network.prior_mean, network.prior_variance.sqrt())
    exact = torch.distributions.kl_divergence(posterior, prior).sum()
    torch.testing.assert_close(network.kl(mean, log_variance), exact)


def train(documents, settings):
    """Return a trained network, and the loss of each step."""
    losses = []

    def objective(*batch):
        loss = negative_elbo(*batch)
        losses.append(loss.item())
        return loss

    return train_network(settings, documents, 5, "test", objective=objective), losses


@pytest.mark.slow
def test_training_is_deterministic_and_reduces_loss():
    (first, losses), (second, same_losses) = (
        train(make_documents(), make_settings("combined", epochs=30)) for _ in range(2)
    )
    assert losses == same_losses and sum(losses[-10:]) < sum(losses[:10])
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)


def test_min_steps_extends_training_on_small_datasets():
    for min_steps, steps in ((0, 6), (6, 6), (7, 8), (20, 20)):  # Two steps per epoch.
        assert len(train(make_documents(90), make_settings(min_steps=min_steps))[1]) == steps


def test_every_key_of_a_model_reaches_its_settings():
    keys = {"inputs": "combined", "num_topics": 7, "hidden_sizes": (3, 4), "dropout": 0.0}
    keys |= {"encoder": "own", "epochs": 9, "batch_size": 11, "learning_rate": 0.3}
    assert keys.keys() == TopicModelConfig.model_fields.keys()
    topics = TopicsConfig(encoder="shared", student=keys)
    for settings in (student_settings(topics), teacher_settings(topics, topics.student)):
        assert vars(settings) == keys | {"min_steps": 0}
    default = teacher_settings(topics, TopicModelConfig())
    assert (default.num_topics, default.encoder) == (7, "shared") and default.min_steps > 0


def test_training_matches_a_plain_adam_loop():
    data = make_documents(64)
    network, _ = train(data, make_settings("combined", batch_size=64))
    reference = build_network(make_architecture("combined"), 5).train()
    adam = torch.optim.Adam(reference.parameters(), lr=2e-3, betas=(0.99, 0.99), fused=True)
    generator = np.random.default_rng(5)
    with fork_rng(5):
        for _ in range(3):
            bags, vectors = next(data.select(generator.permutation(64)).batches(64))
            adam.zero_grad()
            negative_elbo(reference, reference(bags, vectors), bags, torch.arange(64)).backward()
            adam.step()
    for a, b in zip(network.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(a, b)


def test_teacher_only_predicts_the_words_of_its_documents():
    data = make_documents()
    bags = data.bags.copy()
    bags.data[bags.indices % 3 == 0] = 0
    bags.eliminate_zeros()
    network = train_alone(make_settings("combined"), DocumentInputs(bags, data.embeddings), 0, "")
    for words in (network.word_probs(data, temperature=2), network.topic_words()):
        np.testing.assert_array_equal(words.any(axis=0), bags.sum(axis=0) > 0)
        np.testing.assert_allclose(words.sum(axis=1), 1, rtol=1e-5)


@pytest.mark.parametrize("temperature", [1, 0.5])
def test_soft_label_of_a_single_topic_document_is_that_topic(temperature, monkeypatch):
    network, _ = train(make_documents(), make_settings("combined"))
    posterior = torch.stack([1e3 * torch.eye(NUM_TOPICS), torch.zeros(NUM_TOPICS, NUM_TOPICS)])
    monkeypatch.setattr(network, "posterior", lambda _: posterior)
    expected = softmax(np.log(network.topic_words()) / temperature)
    np.testing.assert_allclose(network.word_probs(None, temperature), expected, rtol=1e-4)


def test_diverging_training_is_reported():
    with raises(ModelError, code="diverged"):
        train(make_documents(), make_settings(learning_rate=1e30))

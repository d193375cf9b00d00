"""Tests for the neural topic model's architecture, training and serialization."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from fedkd._utils.arrays import softmax
from fedkd.errors import DataError, ModelError
from fedkd.models.determinism import fork_rng
from fedkd.topics.config import TopicModelConfig
from fedkd.topics.model.files import load_topic_model, save_topic_model
from fedkd.topics.model.inference import infer_posterior, topic_word_scores, word_distributions
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import (
    build_network,
    reconstruction_loss,
    sparse_matmul,
)
from fedkd.topics.model.settings import (
    TopicArchitecture,
    TrainingSettings,
    student_settings,
    teacher_settings,
)
from fedkd.topics.model.training import (
    negative_elbo,
    train_network,
)
from tests.errors import raises
from tests.topics.synthetic import (
    EMBEDDING_DIM,
    NUM_TOPICS,
    VOCAB_SIZE,
    make_architecture,
    make_documents,
    to_dense,
)

# (vocab size, topics, layers, teacher parameters, student parameters) in Adhya & Sanyal's code.
PUBLISHED = [
    (1612, 20, 1, 1_608_548, 717_420),
    (1612, 50, 1, 1_663_028, 862_620),
    (1612, 100, 5, 1_794_228, 1_104_620),
    (1696, 10, 4, 1_702_924, 703_880),
    (1696, 20, 5, 1_732_024, 754_800),
    (1696, 50, 2, 1_758_724, 907_560),
    (1696, 100, 3, 1_863_824, 1_162_160),
]
COLLAPSED = [274, 329, 460, 296, 325, 352, 457]  # thousands
NARROW = [85, 139, 230, 68, 87, 144, 239]


@pytest.mark.parametrize("index", range(len(PUBLISHED)))
def test_parameter_counts_match_reference_implementation(index):
    words, topics, layers, teacher, student = PUBLISHED[index]

    def count(inputs, *sizes, **options):
        network = build_network(TopicArchitecture(inputs, words, topics, *sizes, **options), 0)
        return sum(weights.numel() for weights in network.parameters())

    hidden, unused = (100,) * layers, 100 * 100 + 100  # The authors' CombinedTM has a dead layer.
    assert count("combined", 768, hidden, project_embeddings=True) + unused == teacher
    assert round(count("combined", 768, hidden) / 1000) == COLLAPSED[index]
    assert count("zero-shot", 384, (words,)) == student
    assert round(count("zero-shot", 384) / 1000) == NARROW[index]


def test_sparse_layer_and_likelihood_equal_dense_ones():
    data = make_documents(dtype="float64")
    _, bags, _ = next(data.batches(len(data), torch.float64))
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


def test_embedding_projection_can_be_folded_into_first_layer():
    data = make_documents(dtype="float64")
    adapted = (
        build_network(make_architecture("combined", project_embeddings=True), 0).double().eval()
    )
    collapsed = build_network(make_architecture("combined"), 1).double().eval()
    state = collapsed.state_dict()
    state.update({k: v for k, v in adapted.state_dict().items() if k in state})
    state["vector_in"] = adapted.adapt.weight.T @ adapted.vector_in
    state["first_bias"] = adapted.first_bias + adapted.adapt.bias @ adapted.vector_in
    collapsed.load_state_dict(state)
    for a, b in zip(infer_posterior(adapted, data), infer_posterior(collapsed, data), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("inputs", ["bow", "combined", "zero-shot"])
def test_topic_model_forward_pass_matches_reference_and_updates_batch_norm_once(inputs):
    data = make_documents(dtype="float64")
    network = build_network(make_architecture(inputs, hidden_sizes=(8, 7)), 3).double().train()
    state = {k: v.clone() for k, v in network.state_dict().items()}
    _, bags, vectors = next(data.batches(len(data), torch.float64))
    with fork_rng(7):
        output = network(bags, vectors)

    def norm(values):  # Batch normalization without affine parameters.
        return (values - values.mean(0)) / (values.var(0, unbiased=False) + 1e-5).sqrt()

    parts = {"word_in": to_dense(bags), "vector_in": vectors}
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


def test_training_is_deterministic_and_reduces_loss():
    data, settings = make_documents(), TrainingSettings(epochs=30, batch_size=32)
    (first, weights), (second, same_weights) = (
        (train_network(network, data, settings, seed=5), network.state_dict())
        for network in (build_network(make_architecture("combined"), 3) for _ in range(2))
    )
    assert first == second
    assert all(torch.equal(value, same_weights[name]) for name, value in weights.items())
    assert first[-1]["reconstruction"] < first[0]["reconstruction"]


def test_min_steps_extends_training_on_small_datasets():
    data = make_documents(90)
    for min_steps, epochs in ((0, 3), (6, 3), (7, 4), (20, 10)):  # Two steps per epoch.
        settings = TrainingSettings(3, 32, min_steps=min_steps)
        history = train_network(build_network(make_architecture(), 3), data, settings, seed=5)
        assert len(history) == epochs


def test_min_steps_applies_only_with_default_epochs():
    for settings, steps in ((student_settings, 6000), (teacher_settings, 500)):
        default, explicit = (
            settings(TopicModelConfig(epochs=e), "lsa:8").training for e in (None, 100)
        )
        assert (default.epochs, default.min_steps) == (100, steps)
        assert explicit == TrainingSettings(epochs=100)


def test_training_matches_a_plain_adam_loop():
    data, settings = make_documents(64), TrainingSettings(epochs=3, batch_size=64)
    network, reference = (build_network(make_architecture("combined"), 3) for _ in range(2))
    train_network(network, data, settings, seed=5)
    adam = torch.optim.Adam(reference.parameters(), lr=2e-3, betas=(0.99, 0.99), fused=True)
    generator = np.random.default_rng(5)
    reference.train()
    with fork_rng(5):
        for _ in range(3):
            _, bags, vectors = next(data.select(generator.permutation(64)).batches(64))
            adam.zero_grad()
            negative_elbo(reference, reference(bags, vectors), bags, torch.arange(64))[0].backward()
            adam.step()
    for a, b in zip(network.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(a, b)


def test_words_outside_restricted_topic_model_vocabulary_have_zero_probability():
    data = make_documents()
    support = torch.arange(VOCAB_SIZE) % 3 > 0
    bags = data.bags.copy()
    bags.data[~support.numpy()[bags.indices]] = 0
    bags.eliminate_zeros()
    network = build_network(make_architecture("combined"), 0)
    network.restrict_vocabulary(support)
    train_network(network, DocumentInputs(bags, data.embeddings), TrainingSettings(5), seed=0)
    mean, log_variance = infer_posterior(network, data)
    for normalized in (True, False):
        words = word_distributions(
            network, mean, log_variance, samples=2, seed=0, temperature=2, normalized=normalized
        )
        assert (words[:, ~support.numpy()] == 0).all()
        np.testing.assert_allclose(words.sum(axis=1), 1, rtol=1e-5)
    assert np.isinf(topic_word_scores(network)[:, ~support.numpy()]).all()


def test_topic_word_scores_match_single_topic_documents():
    data = make_documents()
    network = build_network(make_architecture("combined"), 0)
    train_network(network, data, TrainingSettings(5), seed=0)
    topics = network.config.num_topics
    one_hot = 1e3 * np.eye(topics, dtype=np.float32)
    words = word_distributions(network, one_hot, np.full_like(one_hot, -50), samples=1, seed=0)
    np.testing.assert_allclose(softmax(topic_word_scores(network)), words, rtol=1e-4)


def test_save_and_load_preserve_predictions(tmp_path):
    data, words = make_documents(), tuple(f"w{i}" for i in range(VOCAB_SIZE))
    network = build_network(make_architecture("combined", project_embeddings=True), 0)
    network.restrict_vocabulary(torch.arange(VOCAB_SIZE) != 2)
    train_network(network, data, TrainingSettings(2), seed=0)
    save_topic_model(network, tmp_path, words, "lsa:6")
    loaded, vocabulary = load_topic_model(tmp_path)
    assert vocabulary == words
    for a, b in zip(infer_posterior(network, data), infer_posterior(loaded, data), strict=True):
        np.testing.assert_array_equal(a, b)
    np.testing.assert_array_equal(topic_word_scores(network), topic_word_scores(loaded))


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"num_topics": 1}, "num_topics"),
        ({"num_topics": VOCAB_SIZE + 1}, "vocab_size"),
        ({"embedding_dim": 0}, "embedding_dim"),
        ({"dropout": 1.0}, "dropout"),
        ({"hidden_sizes": ()}, "hidden_sizes"),
        ({"project_embeddings": True}, "project_embeddings"),
    ],
)
def test_invalid_architecture_is_rejected(changes, key):
    with raises(ModelError, key=key):
        make_architecture(**changes)


def test_inputs_with_wrong_shape_are_rejected():
    data = make_documents()
    with raises(ModelError, key="embedding_dim", value=EMBEDDING_DIM + 1):
        wider = np.zeros((len(data), EMBEDDING_DIM + 1), np.float32)
        infer_posterior(build_network(make_architecture(), 0), DocumentInputs(data.bags, wider))
    with raises(ModelError, key="vocab_size"):
        infer_posterior(build_network(make_architecture(vocab_size=VOCAB_SIZE + 1), 0), data)
    with raises(DataError, key="embeddings"):
        DocumentInputs(data.bags, np.zeros((1, EMBEDDING_DIM)))
    with raises(DataError, key="documents"):
        single = data.select(np.array([0]))
        train_network(build_network(make_architecture(), 0), single, TrainingSettings(1), seed=0)

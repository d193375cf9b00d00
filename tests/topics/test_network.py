"""The networks are those of the papers, on sparse bags as on dense ones."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from fedkd._utils.arrays import softmax
from fedkd.errors import DataError, ModelError
from fedkd.models.determinism import fork_rng
from fedkd.scenario.topics import TopicModelConfig
from fedkd.topics.model.files import load_topic_model, save_topic_model
from fedkd.topics.model.inference import infer_posterior, topic_word_scores, word_distributions
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import (
    build_network,
    parameter_counts,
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
    VALIDATION_FRACTION,
    negative_elbo,
    train_network,
    validation_loss,
)
from fedkd.training.trainer import train_val_split
from tests.topics.small_topics import TOPICS, WIDTH, WORDS, documents, shape

PUBLISHED = [  # words, topics, layers, teacher, student: Adhya & Sanyal's code, E = 768 and 384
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


@pytest.mark.parametrize("cell", range(len(PUBLISHED)))
def test_parameters_are_those_of_the_published_code(cell):
    words, topics, layers, teacher, student = PUBLISHED[cell]
    counts = parameter_counts(
        TopicArchitecture("combined", words, topics, 768, (100,) * layers, project_embeddings=True)
    )
    assert counts["published"] == teacher
    assert round(counts["collapsed"] / 1000) == COLLAPSED[cell]
    wide = parameter_counts(TopicArchitecture("zero-shot", words, topics, 384, (words,)))
    assert wide["published"] == wide["built"] == student
    narrow = parameter_counts(TopicArchitecture("zero-shot", words, topics, 384))
    assert round(narrow["built"] / 1000) == NARROW[cell]


@pytest.mark.parametrize(
    ("inputs", "adapt"),
    [("bow", False), ("combined", False), ("combined", True), ("zero-shot", False)],
)
def test_the_count_is_what_the_network_holds(inputs, adapt):
    layout = shape(inputs, project_embeddings=adapt, hidden_sizes=(8, 7))
    parameters = sum(p.numel() for p in build_network(layout, 0).parameters())
    assert parameters == parameter_counts(layout)["built"]


def test_sparse_layer_and_likelihood_equal_dense_ones():
    data = documents(dtype="float64")
    _, bags, _ = next(data.batches(len(data), torch.float64))
    dense = torch.from_numpy(data.bags.toarray())
    assert torch.equal(bags.to_dense(), dense)
    weight = torch.randn(WORDS, 5, dtype=torch.float64, requires_grad=True)
    logits = torch.randn(len(data), WORDS, dtype=torch.float64, requires_grad=True)
    for sparse, plain, leaf in (
        (sparse_matmul(bags, weight).square().sum(), (dense @ weight).square().sum(), weight),
        (reconstruction_loss(logits, bags), -(dense * torch.log_softmax(logits, 1)).sum(), logits),
    ):
        torch.testing.assert_close(sparse, plain, rtol=1e-12, atol=1e-12)
        gradients = (torch.autograd.grad(x, leaf)[0] for x in (sparse, plain))
        torch.testing.assert_close(*gradients, rtol=1e-12, atol=1e-12)


def test_the_published_extra_layer_computes_what_one_layer_can():
    data = documents(dtype="float64")
    adapted = build_network(shape("combined", project_embeddings=True), 0).double().eval()
    collapsed = build_network(shape("combined"), 1).double().eval()
    state = collapsed.state_dict()
    state.update({k: v for k, v in adapted.state_dict().items() if k in state})
    state["vector_in"] = adapted.adapt.weight.T @ adapted.vector_in
    state["first_bias"] = adapted.first_bias + adapted.adapt.bias @ adapted.vector_in
    collapsed.load_state_dict(state)
    for a, b in zip(infer_posterior(adapted, data), infer_posterior(collapsed, data), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("inputs", ["bow", "combined", "zero-shot"])
def test_a_forward_pass_is_the_papers_with_one_look_at_each_batch_norm(inputs):
    data = documents(dtype="float64")
    network = build_network(shape(inputs, hidden_sizes=(8, 7)), 3).double().train()
    state = {k: v.clone() for k, v in network.state_dict().items()}
    _, bags, vectors = next(data.batches(len(data), torch.float64))
    with fork_rng(7):
        output = network(bags, vectors)

    def norm(values):  # no slope and no shift to learn
        return (values - values.mean(0)) / (values.var(0, unbiased=False) + 1e-5).sqrt()

    parts = {"word_in": bags.to_dense(), "vector_in": vectors}
    read = state["first_bias"] + sum(x @ state[k] for k, x in parts.items() if k in state)
    hidden = torch.nn.functional.softplus(read)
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
    for computed, plain in (
        (output.mean, mean),
        (output.log_variance, log_variance),
        (output.theta, theta),
        (output.logits, norm(logits)),
        (network.word_center, 0.1 * logits.mean(0)),
        (network.word_scale, 0.9 + 0.1 * logits.var(0)),
    ):
        torch.testing.assert_close(computed, plain, rtol=1e-10, atol=1e-10)
    learned = {name for name, _ in network.named_parameters()}
    assert {"prior_mean", "prior_variance"} <= learned
    assert not any("center" in name or "scale" in name for name in learned)


def test_the_prior_is_the_laplace_approximation():
    network = build_network(shape(), 0)
    assert (network.prior_mean == 0).all()
    assert torch.allclose(network.prior_variance, torch.tensor(1 - 1 / TOPICS))
    mean, log_variance = torch.randn(7, TOPICS), torch.randn(7, TOPICS)
    normal = torch.distributions.Normal
    posterior = normal(mean, (log_variance / 2).exp())
    prior = normal(network.prior_mean, network.prior_variance.sqrt())
    exact = torch.distributions.kl_divergence(posterior, prior).sum()
    torch.testing.assert_close(network.kl(mean, log_variance), exact)


def test_training_lowers_the_loss_and_repeats_itself_bit_for_bit():
    data, settings = documents(), TrainingSettings(epochs=30, batch_size=32)
    (first, weights), (second, same_weights) = (
        (train_network(network, data, settings, seed=5), network.state_dict())
        for network in (build_network(shape("combined"), 3) for _ in range(2))
    )
    assert first == second
    assert all(torch.equal(value, same_weights[name]) for name, value in weights.items())
    assert first[-1]["reconstruction"] < first[0]["reconstruction"]


def test_few_documents_are_read_until_there_were_enough_steps():
    data = documents(90)
    for least, epochs in ((0, 3), (6, 3), (7, 4), (20, 10)):  # two steps of 32 documents an epoch
        settings = TrainingSettings(3, 32, min_steps=least)
        history = train_network(build_network(shape(), 3), data, settings, seed=5)
        assert len(history) == epochs


def test_only_absent_epochs_depend_on_the_number_of_documents():
    for settings, steps in ((student_settings, 6000), (teacher_settings, 500)):
        default, given = (
            settings(TopicModelConfig(epochs=e), "lsa:8").training for e in (None, 100)
        )
        assert (default.epochs, default.min_steps) == (100, steps)
        assert given == TrainingSettings(epochs=100)


def test_early_stopping_keeps_the_weights_of_the_lowest_validation_loss():
    data = documents(24)
    _, rows = train_val_split(len(data), VALIDATION_FRACTION, 5)
    held_out = data.select(rows)

    def train(patience):
        """Return the kept weights' loss, and the loss after each epoch but the last."""
        losses = []
        network, settings = build_network(shape("combined"), 3), TrainingSettings(40, 32)
        train_network(
            network,
            data,
            replace(settings, patience=patience, learning_rate=0.02),
            seed=5,
            on_epoch_start=lambda _, n: losses.append(validation_loss(n, held_out, 5)),
        )
        return validation_loss(network, held_out, 5), losses[1:]

    kept, losses = train(40)
    best = int(np.argmin(losses))
    assert kept == losses[best] < losses[-1]
    assert train(8) == (kept, losses[: best + 8]), "it stops eight epochs after the best one"


def test_training_matches_a_plain_adam_loop():
    data, settings = documents(64), TrainingSettings(epochs=3, batch_size=64)
    network, plain = (build_network(shape("combined"), 3) for _ in range(2))
    train_network(network, data, settings, seed=5)
    adam = torch.optim.Adam(plain.parameters(), lr=2e-3, betas=(0.99, 0.99), fused=True)
    generator = np.random.default_rng(5)
    plain.train()
    with fork_rng(5):
        for _ in range(3):
            _, bags, vectors = next(data.select(generator.permutation(64)).batches(64))
            adam.zero_grad()
            negative_elbo(plain, plain(bags, vectors), bags, torch.arange(64))[0].backward()
            adam.step()
    for a, b in zip(network.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(a, b)


def test_words_off_the_support_get_no_mass_ever():
    data = documents()
    support = torch.arange(WORDS) % 3 > 0
    bags = data.bags.copy()
    bags.data[~support.numpy()[bags.indices]] = 0
    bags.eliminate_zeros()
    network = build_network(shape("combined"), 0)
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


def test_words_rank_as_in_a_document_of_one_topic_alone():
    data = documents()
    network = build_network(shape("combined"), 0)
    train_network(network, data, TrainingSettings(5), seed=0)
    topics = network.config.num_topics
    alone = 1e3 * np.eye(topics, dtype=np.float32)
    words = word_distributions(network, alone, np.full_like(alone, -50), samples=1, seed=0)
    np.testing.assert_allclose(softmax(topic_word_scores(network)), words, rtol=1e-4)


def test_a_saved_model_answers_as_before(tmp_path):
    data, words = documents(), tuple(f"w{i}" for i in range(WORDS))
    network = build_network(shape("combined", project_embeddings=True), 0)
    network.restrict_vocabulary(torch.arange(WORDS) != 2)
    train_network(network, data, TrainingSettings(2), seed=0)
    save_topic_model(network, tmp_path, words, "lsa:6")
    loaded, vocabulary = load_topic_model(tmp_path)
    assert vocabulary == words
    for a, b in zip(infer_posterior(network, data), infer_posterior(loaded, data), strict=True):
        np.testing.assert_array_equal(a, b)
    np.testing.assert_array_equal(topic_word_scores(network), topic_word_scores(loaded))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"num_topics": 1}, "topics=1"),
        ({"num_topics": WORDS + 1}, f"vocab_size={WORDS}"),
        ({"embedding_dim": 0}, "embedding_dim=0"),
        ({"dropout": 1.0}, "dropout"),
        ({"hidden_sizes": ()}, "hidden_sizes"),
        ({"project_embeddings": True}, "project_embeddings"),
    ],
)
def test_impossible_shapes_are_refused(changes, message):
    with pytest.raises(ModelError, match=message):
        shape(**changes)


def test_documents_of_another_shape_are_refused():
    data = documents()
    with pytest.raises(ModelError, match="width of the text vectors=7"):
        wider = np.zeros((len(data), WIDTH + 1), np.float32)
        infer_posterior(build_network(shape(), 0), DocumentInputs(data.bags, wider))
    with pytest.raises(ModelError, match="words"):
        infer_posterior(build_network(shape(vocab_size=WORDS + 1), 0), data)
    with pytest.raises(DataError, match="vectors=1"):
        DocumentInputs(data.bags, np.zeros((1, WIDTH)))
    with pytest.raises(DataError, match="at least 2"):
        single = data.select(np.array([0]))
        train_network(build_network(shape(), 0), single, TrainingSettings(1), seed=0)

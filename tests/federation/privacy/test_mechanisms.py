"""Tests that the privacy mechanisms satisfy the assumptions of their privacy analyses."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.stats import kstest, norm
from torch.nn.utils import parameters_to_vector

from clients.accounting import _merge_events
from fedkd.data.types import to_inputs
from fedkd.errors import ModelError, PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.dp_sgd_training import _clipped_sum, fit_dp_sgd
from fedkd.federation.privacy.keystream import NoiseKey, bits_to_uniform, load_noise_secret
from fedkd.federation.privacy.mechanisms import MECHANISMS, Mechanism, pate
from fedkd.federation.privacy.mechanisms.base import TeacherSetup, Unprotected
from fedkd.federation.privacy.mechanisms.dp_sgd import DPSGD
from fedkd.federation.privacy.mechanisms.pate import PATE
from fedkd.federation.privacy.policy import calibrate_policy
from fedkd.models.base import TrainableModel
from fedkd.models.bow.model import BagOfWords
from fedkd.models.determinism import fork_rng
from fedkd.models.spec import ModelSpec
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training import trainer
from tests.errors import raises

KEY = NoiseKey(0, "client")
PROBS = np.random.default_rng(0).dirichlet(np.ones(4), 3000)
EXAMPLES: list[Mechanism] = [
    PATE(noise_scale=2, num_teachers=20),
    DPSGD(),
    Unprotected(),
]
PER_RELEASE = ("pate",)


@pytest.mark.parametrize("mechanism", EXAMPLES, ids=lambda mechanism: mechanism.name)
def test_mechanism_outputs_reproducible_probability_distributions(mechanism):
    stream = KEY.stream("predict/0-3000", mechanism.name)
    values = mechanism.apply(PROBS, stream)
    assert values.shape == PROBS.shape
    assert values.min() >= 0
    np.testing.assert_allclose(values.sum(axis=1), 1, atol=1e-9)
    np.testing.assert_array_equal(values, mechanism.apply(PROBS, stream))
    assert np.array_equal(values, PROBS) != mechanism.perturbs_predictions


def test_only_dp_mechanisms_declare_a_privacy_unit_and_cost():
    sums = {"gaussian"}  # see test_prototypes.py
    assert set(MECHANISMS.built_in()) - sums == {example.name for example in EXAMPLES}
    for mechanism in EXAMPLES:
        event = mechanism.event(7, 4)
        assert (
            mechanism.spends_per_release == (event is not None) == (mechanism.name in PER_RELEASE)
        )
        assert (mechanism.unit is not None) == (
            mechanism.spends_per_release or mechanism.name == "dp-sgd"
        )
        assert bool(mechanism.rationale) == (mechanism.unit is not None)
        assert event is None or event.count == 7


@pytest.mark.parametrize("name", PER_RELEASE)
def test_calibrated_policy_spends_just_under_target_epsilon(name):
    policy = calibrate_policy(PrivacyPolicy(epsilon=3, mechanism={"name": name}), 200, 4)
    event = get_mechanism(policy).event(200, 4)
    assert event is not None
    assert 2.95 < compute_epsilon([event], policy.delta) <= 3
    assert calibrate_policy(policy, 999, 4) == policy
    with raises(PolicyError, key="epsilon"):
        calibrate_policy(PrivacyPolicy(mechanism={"name": name}), 200, 4)


def test_bits_to_uniform_excludes_zero_and_one():
    """A uniform value of exactly 0 or 1 would map to infinite Gaussian noise."""
    ends = bits_to_uniform(np.array([0, 2**64 - 1], np.uint64))
    assert ends.tolist() == [2.0**-54, 1 - 2.0**-53]


def test_dp_noise_streams_are_correctly_distributed_and_uncorrelated(tmp_path):
    stream = KEY.stream("a", "b")
    assert kstest(stream.normal((20_000,)), norm.cdf).pvalue > 1e-3
    assert kstest(stream.uniform((20_000,)), "uniform").pvalue > 1e-3
    others = [
        KEY.stream("a", "c"),
        KEY.stream("b", "b"),
        NoiseKey(1, "client").stream("a", "b"),
        NoiseKey(0, "other").stream("a", "b"),
        NoiseKey(0, "client", b"s").stream("a", "b"),
    ]
    for other in others:
        assert abs(np.corrcoef(stream.normal((4000,)), other.normal((4000,)))[0, 1]) < 0.06
    secret = load_noise_secret(tmp_path)
    assert len(secret) == 32 and load_noise_secret(tmp_path) == secret
    (tmp_path / "noise.key").unlink()
    assert load_noise_secret(tmp_path) != secret


TEXTS = [f"{word} {word}er thing {i % 5}" for i in range(60) for word in ("good", "bad")]
LABEL = np.tile([0, 1], 60)
MODELS = [BagOfWords(), BagOfWords(hidden_size=4), MLP(hidden_sizes=(5,))]


def texts_for(model: TrainableModel) -> list[str]:
    if model.model == "mlp":
        return to_inputs([(1 - 2 * y, i % 7, 1) for i, y in enumerate(LABEL)])
    return TEXTS


@pytest.mark.parametrize("model", MODELS, ids=["linear", "hidden", "vectors"])
def test_dp_sgd_gradient_has_the_accounted_sensitivity_and_noise(model, monkeypatch):
    texts, clip, seen = texts_for(model), 1e-3, []

    def record(optimizer):
        seen.append(torch.cat([p.grad.ravel() for p in optimizer.param_groups[0]["params"]]))

    monkeypatch.setattr(torch.optim.SGD, "step", record)
    monkeypatch.setattr("fedkd.federation.privacy.dp_sgd_training.MICROBATCH_SIZE", 50)
    options = {"max_grad_norm": clip, "key": KEY, "declared_samples": 120}
    for size in (120, 119):
        teacher = model.build(2, seed=1, public_inputs=texts, fit_inputs=texts)
        data = teacher.featurize(texts[:size]), LABEL[:size], teacher.featurize(texts)
        fit_dp_sgd(teacher.as_dense(), *data, event=PrivacyEvent("gaussian", 3.0, 20), **options)
    full, neighbor = torch.stack(seen).chunk(2)
    np.testing.assert_allclose((full - neighbor).norm(dim=1), clip, rtol=1e-3)
    assert float(full.var(dim=0).mean().sqrt()) == pytest.approx(3 * clip, rel=0.1)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("axis", ["forward", "backward"])
def test_planted_weights_cannot_amplify_rounding_beyond_the_sensitivity(monkeypatch, axis, seed):
    """The logits, or the hidden layer's gradients, consist of rounding errors alone."""
    seen = []

    def record(optimizer):
        seen.append(torch.cat([p.grad.ravel() for p in optimizer.param_groups[0]["params"]]))

    monkeypatch.setattr(torch.optim.SGD, "step", record)
    model = MLP(hidden_sizes=(13,))
    rows = texts_for(model)
    rng = np.random.default_rng(seed)
    terms = 2**33 * rng.normal(size=(3, 6))
    weight = rng.permuted(np.hstack([terms, -terms, np.zeros((3, 1))]), axis=1)
    for start in (0, 1):
        teacher = model.build(3, seed=1, public_inputs=rows, fit_inputs=rows)
        first, *_, last = teacher.as_dense().layers
        first.weight.data.zero_()
        first.bias.data.fill_(1 if axis == "forward" else 1e-12)
        last.weight.data[:] = torch.from_numpy(weight if axis == "forward" else weight[0])
        data = teacher.featurize(rows[start:]), LABEL[start:], teacher.featurize(rows)
        options = {"max_grad_norm": 1e-3, "key": KEY, "declared_samples": 120}
        fit_dp_sgd(teacher.as_dense(), *data, event=PrivacyEvent("gaussian", 3.0, 1), **options)
    assert (seen[0] - seen[1]).norm() <= 1.0001e-3


def test_clipped_sum_matches_per_sample_autograd():
    with fork_rng(0):
        layers = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))
        features, targets = torch.randn(9, 3), torch.arange(9) % 2
    losses = torch.nn.functional.cross_entropy(layers(features), targets, reduction="none")
    each = (torch.autograd.grad(loss, [*layers.parameters()], retain_graph=True) for loss in losses)
    gradients = torch.stack([parameters_to_vector(parts) for parts in each])
    norms = gradients.norm(dim=1)
    clip = float(norms.median())  # Half of the gradients must stay unchanged.
    actual = parameters_to_vector(_clipped_sum(layers, clip, features, targets)).float()
    torch.testing.assert_close(actual, (clip / norms).clamp(max=1) @ gradients)


@pytest.mark.parametrize("name", ["gaussian", "laplace", "randomized-response"])
def test_merged_trainings_cost_at_least_as_much_as_separate_ones(name):
    events = PrivacyEvent(name, 2.0), PrivacyEvent(name, 2.0)
    for delta in (1e-5, 0.1):
        assert (
            compute_epsilon([_merge_events(*events)], delta)
            >= compute_epsilon(events, delta) - 1e-9
        )


def test_dp_sgd_ignores_sample_whose_gradient_norm_overflows():
    model, full_batch = (
        MLP(hidden_sizes=(5,)),
        PrivacyEvent("gaussian", 1e-9, count=2),
    )
    texts = texts_for(model)

    def train(*first: float) -> list[torch.Tensor]:
        teacher = model.build(2, seed=1, public_inputs=texts, fit_inputs=texts)
        inputs = teacher.featurize(texts)
        inputs.values[0, :3] = first  # the numbers, which precede their indicators
        data = inputs, LABEL, teacher.featurize(texts)
        fit_dp_sgd(teacher.as_dense(), *data, event=full_batch, max_grad_norm=1, key=KEY)
        return list(teacher.as_dense().layers.parameters())

    # If this sample is classified correctly, its gradient norm is inf * 0.
    right = train(-1e25, 3, 1)
    assert all(torch.isfinite(parameter).all() for parameter in right)
    for one, other in zip(right, train(3, -1e25, 1), strict=True):
        torch.testing.assert_close(one, other)


@pytest.mark.parametrize("model", MODELS, ids=["linear", "hidden", "vectors"])
@pytest.mark.slow
def test_dp_sgd_learns_reproducibly_and_depends_on_noise_key_and_scale(model):
    texts = texts_for(model)

    def train(noise: float, key: NoiseKey) -> tuple[float, np.ndarray]:
        teacher = model.build(2, seed=1, public_inputs=texts, fit_inputs=texts)
        event, inputs = PrivacyEvent("gaussian", 10 * noise, 30), teacher.featurize(texts)
        fit_dp_sgd(teacher.as_dense(), inputs, LABEL, inputs, event=event, max_grad_norm=1, key=key)
        probs = trainer.predict_proba(teacher, texts)
        return float((probs.argmax(axis=1) == LABEL).mean()), probs

    accuracy, first = train(0.3, KEY)
    assert accuracy > 0.9
    np.testing.assert_array_equal(first, train(0.3, KEY)[1])
    assert np.abs(first - train(0.3, NoiseKey(5, "client"))[1]).max() > 1e-3
    assert np.abs(first - train(30.0, KEY)[1]).max() > 2e-3


def test_dp_sgd_calibrates_noise_and_rejects_unsupported_models(tmp_path):
    model = ModelSpec(model="transformer", num_layers=1, hidden_size=8, num_heads=1, vocab_size=64)
    setup = TeacherSetup(tmp_path, model, ("bad", "good"), 1, KEY, epsilon=3.0, delta=1e-5)
    event = DPSGD().training_event(setup)
    assert event.count == 30
    assert 2.9 < compute_epsilon([event], 1e-5) <= 3
    assert DPSGD(noise_multiplier=7, steps=9).training_event(setup) == PrivacyEvent(
        "gaussian", 7, 9
    )
    with raises(PolicyError, key="epsilon"):
        DPSGD().training_event(replace(setup, epsilon=None))
    with raises(ModelError, key="teacher.model"):
        DPSGD().fit_teacher(setup, TEXTS, LABEL, TEXTS)


def test_adding_a_sample_changes_only_one_pate_shard():
    before = pate.assign_shards(TEXTS, 10, 3)
    after = pate.assign_shards([*TEXTS[:40], "something new", *TEXTS[40:]], 10, 3)
    np.testing.assert_array_equal(np.delete(after, 40), before)
    assert len(np.unique(before)) > 5


def test_validation_indices_match_each_mechanisms_training_split(tmp_path):
    texts = [f"text {i}" for i in range(300)]
    setup = TeacherSetup(tmp_path, ModelSpec(model="bow"), ("a", "b"), 7, KEY, 3.0, 1e-5)
    assert not len(Unprotected().validation_indices(setup, texts))  # a small client uses all data
    unseen = Unprotected().validation_indices(replace(setup, needs_validation=True), texts)
    assert np.array_equal(
        unseen, trainer.train_val_split(300, BagOfWords().validation_fraction, 7)[1]
    )
    assert not len(DPSGD().validation_indices(setup, texts))
    shards = pate.assign_shards(texts, 3, 7)
    indices = np.sort(PATE(num_teachers=3).validation_indices(setup, texts))
    sizes = [
        len(trainer.train_val_split(n, BagOfWords().validation_fraction, 7)[1])
        for n in np.bincount(shards)
    ]
    assert np.bincount(shards[indices]).tolist() == sizes


def test_pate_teachers_with_empty_shards_do_not_vote(tmp_path):
    votes = PATE(num_teachers=8)
    setup = TeacherSetup(tmp_path, ModelSpec(model="bow"), ("a", "b", "c"), 0, KEY, None, 1e-5)
    texts = ["good shop", "good day"]
    votes.fit_teacher(setup, texts, np.array([2, 2]), texts)
    fractions = votes.predict_ensemble(setup, texts)
    assert (fractions[:, :2] == 0).all()
    assert (fractions[:, 2] > 0).all() and (fractions[:, 2] <= 2 / 8).all()

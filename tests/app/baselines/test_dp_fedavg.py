"""DP-FedAvg against Opacus, dp-accounting and the sensitivity of each unit of privacy."""

from copy import deepcopy

import dp_accounting
import numpy as np
import pytest
import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer

from fedkd.app.baselines.dp_fedavg import AveragingPrivacy, DPFedAvgTrainer
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.baselines import BaselineConfig
from fedkd.app.scenario.load import load_scenario
from fedkd.data.samples import Samples
from fedkd.data.types import to_inputs
from fedkd.errors import ScenarioError
from fedkd.models import parse_model
from fedkd.models.spec import ModelSpec
from tests.errors import raises

NUM_SAMPLES = 48
CONFIG = BaselineConfig(name="dp-fedavg", num_rounds=3)


def make_trainer(model: str, privacy: AveragingPrivacy) -> DPFedAvgTrainer:
    """Return a trainer for three clients whose people have four records each."""
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(NUM_SAMPLES, 3))
    spec = ModelSpec(model="mlp")
    if model == "bow":
        inputs = [" ".join(rng.choice(["red", "green", "blue", "cyan"], 3)) for _ in inputs]
        spec = ModelSpec(model="bow", hidden_size=4)
    rows = np.arange(NUM_SAMPLES)
    data = Samples.of(to_inputs(inputs), rows % 2, domain=tuple(map(str, rows // 16)))
    data = data.with_columns(group=tuple(map(str, rows // 4)))
    settings = parse_model(spec, "student")
    built = settings.build(2, seed=0, public_inputs=data.inputs, fit_inputs=data.inputs)
    return DPFedAvgTrainer(built, settings, data, 0, privacy)


@pytest.mark.filterwarnings("ignore:Full backward hook")
@pytest.mark.parametrize("model", ["mlp", "bow"])
def test_clipped_sum_matches_opacus(model):
    trainer = make_trainer(model, AveragingPrivacy(1, 1e-5))
    trainer.max_grad_norm = float(trainer.clipped_sum()[1].median())
    rows = np.concatenate(trainer.shards)
    features = trainer.model.as_dense().features(trainer.inputs, rows).to_dense()
    layers = GradSampleModule(deepcopy(trainer.layers).train(), loss_reduction="sum")
    optimizer = DPOptimizer(
        torch.optim.SGD(layers.parameters(), 0),
        noise_multiplier=0,
        max_grad_norm=trainer.max_grad_norm,
        expected_batch_size=None,
        loss_reduction="sum",
    )
    labels = torch.from_numpy(trainer.labels[rows])
    torch.nn.functional.cross_entropy(layers(features), labels, reduction="sum").backward()
    optimizer.step()
    expected = [parameter.grad for parameter in layers.parameters()]
    torch.testing.assert_close(trainer.clipped_sum()[0], expected, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(("unit", "size"), [("record", 1), ("person", 4), ("client", NUM_SAMPLES)])
def test_relabeling_one_unit_moves_the_sum_by_at_most_two_clipping_norms(unit, size):
    trainer = make_trainer("mlp", AveragingPrivacy(1, 1e-5, unit))
    trainer.max_grad_norm = 0.01
    batch = trainer.batches[0]
    batch.features[:size] = batch.features[0]  # Equal gradients add up, which is the worst case.
    batch.norms[:size] = batch.norms[0].item()
    sums = []
    for label in (0, 1):
        batch.labels[:size] = label
        sums.append(torch.cat([part.flatten() for part in trainer.clipped_sum()[0]]))
    assert (sums[0] - sums[1]).norm() == pytest.approx(0.02, rel=1e-2)


@pytest.mark.parametrize("num_honest", [1, 2])
def test_noise_of_the_trusted_clients_spends_the_budget(num_honest):
    trainer = make_trainer("mlp", AveragingPrivacy(2, 1e-5, num_honest=num_honest))
    before = torch.nn.utils.parameters_to_vector(trainer.layers.parameters()).detach()
    signal = torch.cat([part.flatten() for part in trainer.clipped_sum()[0]])
    next(trainer.rounds(CONFIG, 1.0))
    step = before - torch.nn.utils.parameters_to_vector(trainer.layers.parameters()).detach()
    total = float((step * sum(map(len, trainer.shards)) - signal).std())
    event = dp_accounting.GaussianDpEvent(total * (num_honest / 3) ** 0.5)
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    assert accountant.compose(event, CONFIG.num_rounds).get_epsilon(1e-5) == pytest.approx(2, 0.03)


def test_tuning_ignores_test_labels():
    trainer = make_trainer("mlp", AveragingPrivacy(8, 1e-5))
    test, labels = to_inputs(np.eye(3)), np.array([0, 1, 1])
    first, flipped = (trainer.fit(CONFIG, test, y)[0] for y in (labels, 1 - labels))
    np.testing.assert_array_equal(first, flipped)


@pytest.mark.parametrize("changes", [[], ["privacy.epsilon=1", "student.model=transformer"]])
def test_baseline_is_refused_without_a_budget_or_a_small_network(changes):
    public = "data.transfer={from='train', max_samples=1000}"
    scenario = load_scenario("no-public-data", [public, "baseline.1.name=dp-fedavg", *changes])
    with raises(ScenarioError, key="baseline", value="dp-fedavg"):
        get_task(scenario).check(scenario)

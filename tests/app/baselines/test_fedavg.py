"""FedAvg and FedProx against gradient descent, and as baselines of a run."""

import math
from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd._utils.registry import parse_config
from fedkd.app.baselines.fedavg import FedAvgTrainer, tune_learning_rate
from fedkd.app.report.opening import opening_html
from fedkd.app.report.sections.communication import draw_communication
from fedkd.app.report.summary import summarize
from fedkd.app.report.summary_text import overview_table
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.baselines import BaselineConfig
from fedkd.app.scenario.config import Scenario
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.types import to_inputs
from fedkd.errors import DeployError, ScenarioError
from fedkd.models import parse_model
from fedkd.models.spec import ModelSpec
from fedkd.models.training.optimizer import ProximalSGD
from fedkd.results.formatting import format_bytes
from fedkd.results.seed_result import read_result
from tests.errors import raises


def dataset(size: int, label: int) -> Samples:
    vectors = np.random.default_rng(size).normal(label, 1, (size, 3))
    return Samples.of(to_inputs(vectors), np.full(size, label), domain=(str(size),) * size)


@pytest.fixture
def trainer() -> FedAvgTrainer:
    settings = parse_model(ModelSpec(model="mlp", batch_size=64), "student")
    clients = [dataset(40, 0), dataset(20, 1), dataset(2, 1)]
    model = settings.build(2, seed=0, public_inputs=clients[0].inputs, fit_inputs=clients[0].inputs)
    return FedAvgTrainer(model, settings, concat_datasets(clients), 0)


def test_full_batch_fedavg_round_equals_pooled_gradient_step(trainer: FedAvgTrainer) -> None:
    indices, parameters = np.concatenate(trainer.shards), list(trainer.model.module.parameters())
    logits = trainer.model.logits(trainer.inputs, indices)
    torch.nn.functional.cross_entropy(logits, torch.tensor(trainer.labels[indices])).backward()
    expected = [p.detach() - 0.5 * p.grad for p in parameters]
    (traffic,) = trainer.rounds(BaselineConfig(name="fedavg", num_rounds=1), 0.5)
    torch.testing.assert_close(parameters, expected)
    payload = 4 * sum(p.numel() for p in parameters)
    assert all(payload < size / 3 < payload + 2500 for size in traffic.values())


def test_strong_proximal_term_keeps_the_global_weights(trainer: FedAvgTrainer) -> None:
    list(trainer.rounds(BaselineConfig(name="fedprox", num_rounds=1, proximal_mu=1e9), 0.5))
    torch.testing.assert_close(trainer.model.module.state_dict(), trainer.initial)


def test_proximal_sgd_minimizes_fedprox_objective_and_skips_frozen_weights() -> None:
    layer = torch.nn.Linear(1, 1)
    layer.bias.requires_grad_(False)
    optimizer = ProximalSGD(layer, 0.3)
    assert list(optimizer.weights) == ["weight"]
    optimizer.reset({"weight": torch.ones(1, 1)}, mu=3.0)
    for _ in range(40):
        optimizer.zero_grad()
        ((layer.weight - 5) ** 2 / 2).backward()
        optimizer.step()
    assert layer.weight.item() == pytest.approx((5 + 3 * 1) / (1 + 3))


@pytest.mark.parametrize("best", [1e-4, 0.3, 10.0])
def test_grid_is_extended_past_the_best_rate_and_out_of_divergence(best: float) -> None:
    tried = []

    def score(rate: float) -> float:
        tried.append(rate)
        return math.inf if rate > 20 * best else abs(math.log(rate / best))

    assert tune_learning_rate(score) == best
    assert min(tried) < best < max(tried) and len(set(tried)) == len(tried)


@pytest.mark.slow
def test_model_selection_ignores_test_labels(trainer: FedAvgTrainer) -> None:
    config, test = BaselineConfig(name="fedavg", num_rounds=3), dataset(30, 1)
    first, flipped = (trainer.fit(config, test.inputs, y)[0] for y in (test.label, 1 - test.label))
    np.testing.assert_array_equal(first, flipped)


def test_rounds_after_the_selected_one_are_not_charged(trainer: FedAvgTrainer, monkeypatch) -> None:
    config = BaselineConfig(name="fedavg", num_rounds=1, learning_rate=0.1)
    (traffic,) = trainer.rounds(config, 0.1)
    monkeypatch.setattr(trainer, "rounds", lambda *_: [traffic] * 5)  # The weights stay the same.
    test = dataset(30, 1)
    _, history = trainer.fit(config, test.inputs, test.label)
    assert len(history["rounds"]) == 1


def scenario(**tables: object) -> Scenario:
    values = {
        "name": "fedavg",
        "data": {
            "source": "generated:moods",
            "max_samples": 900,
            "transfer": {"from": "train", "max_samples": 60, "num_augmented": 0},
        },
        "clients": {"count": 3, "partition": {"by": "shards"}},
        "method": [{"name": "knot"}],
        "student": {"epochs": 2},
        "baseline": [{"name": "fedavg", "num_rounds": 8}],
    }
    return Scenario.model_validate(values | tables)


@pytest.mark.slow
def test_run_reports_fedavg_accuracy_and_bytes(tmp_path: Path) -> None:
    run = run_scenario(scenario(run={"output_dir": str(tmp_path)}))
    result = read_result(run.seeds[0])
    fedavg = result.baselines["fedavg"]
    local = max(s["accuracy"] for name, s in result.baselines.items() if "teacher/" in name)
    assert local < fedavg["accuracy"] == pytest.approx(fedavg["rounds"][-1]["accuracy"])
    assert 0 < result.training_bytes[0] < sum(up for up, _ in result.traffic.values())
    opening = opening_html([result], summarize([result]))
    assert 'class="point"' in opening.split("fedavg")[1].split("</div>")[0]
    rows = {name: cells for name, *cells in overview_table([result], summarize([result]))[1]}
    assert rows["fedavg"][0] == f"{fedavg['accuracy']:.3f}"

    (student,) = result.methods.values()
    size = fedavg["rounds"][0]["up"]
    for curve, accuracy, num_needed in [
        ([0.6, 0.7, 0.8, 0.6], 0.7, 2),
        ([0.5, 0.8, 0.8, 0.8], 0.9, 2),  # It never matches the student.
        ([0.5, 0.6, 0.7, 0.9], 0.8, 4),
    ]:
        student["accuracy"] = accuracy
        fedavg["rounds"] = [
            {"accuracy": value, "up": index * size, "down": 0}
            for index, value in enumerate(curve, 1)
        ]
        summary = summarize([result])
        rows = {name: cells for name, *cells in overview_table([result], summary)[1]}
        assert rows["fedavg"][2:4] == ["4", format_bytes(4 * size)]
        caption = draw_communication([result], summary).caption
        assert f"round {num_needed}, after {format_bytes(num_needed * size)}" in caption


@pytest.mark.parametrize(
    ("tables", "deployed"),
    [
        ({}, True),
        ({"baseline": [{"name": "fedavg"}] * 2}, False),
        ({"data": {"source": "generated:moods", "test_size": 0}}, False),
    ],
)
def test_baselines_that_cannot_run_are_refused(tables: dict, deployed: bool) -> None:
    config = scenario(**tables)
    with raises(DeployError if deployed else ScenarioError, key="baseline"):
        get_task(config).check(config, deployed=deployed)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_local_only_matches_centralized_only_with_one_client(tmp_path: Path, count: int) -> None:
    names = ["local-only", "centralized"]
    config = scenario(
        clients={"count": count, "partition": {"by": "shards"}},
        baseline=[{"name": name} for name in names],
        algorithm={"name": "one-shot"},
        aggregation={"instance_weights": "none"},
        teacher={"epochs": 2},  # as the student, which is the centralized model
        run={"output_dir": str(tmp_path)},
    )
    rows = ["clients/local-only", "centralized"]
    local, centralized = run_scenario(config).metrics.loc[rows, "accuracy"]
    assert local == centralized if count == 1 else local < centralized - 0.1


@pytest.mark.parametrize("name", ["local-only", "centralized"])
def test_rounds_are_refused_without_weight_averaging(name: str) -> None:
    with raises(ScenarioError, key="baseline.num_rounds", value=3):
        parse_config(BaselineConfig, {"name": name, "num_rounds": 3}, "baseline")

"""Tests that planning (`fedkd check`) rejects infeasible scenarios before any training."""

from typing import Any

import pytest

from fedkd.app.prepare.classifier_data import build_federation
from fedkd.app.prepare.forecast.client_policies import build_policies, describe_privacy_cost
from fedkd.app.run.task_type import make_plan
from fedkd.errors import FedkdError, Notice, ScenarioError
from tests.app.prepare.scenarios import make_scenario, plan
from tests.end_to_end.small import write_server_csv
from tests.errors import codes, raises

HIDDEN = {"hidden_size": 8}
PATE = {"epsilon": 9, "mechanism": {"name": "pate", "num_teachers": 2}}
LARGE_PATE = {"epsilon": 9, "mechanism": {"name": "pate", "num_teachers": 400}}
DP_SGD = {"epsilon": 9, "mechanism": {"name": "dp-sgd"}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        (
            {"method": [{"name": "kd"}, {"name": "knot", "geometry": "ordinal"}]},
            {"key": "method.1.geometry", "value": "ordinal"},
        ),
        ({"privacy": {"max_queries": 8}}, {"key": "privacy.max_queries", "value": 8}),
        ({"privacy": {"max_bytes": 80}}, {"key": "privacy.max_bytes", "value": 80}),
        (
            {"privacy": {"allow": ["bias"]}},
            {"key": "privacy.allow.predictions", "mentions": "predictions"},
        ),
        ({"privacy": {"mechanism": {"name": "dp-sgd"}}}, {"key": "privacy.epsilon", "value": None}),
        ({"privacy": {"mechanism": {"name": "pate"}}}, {"key": "privacy.epsilon", "value": None}),
        (
            {"privacy": {"min_train_samples": 900}},
            {"key": "privacy.min_train_samples", "value": 900},
        ),
        pytest.param(
            {"privacy": DP_SGD, "teacher": {"model": "transformer"}},
            {"key": "teacher.model", "value": "transformer"},
            marks=pytest.mark.slow,  # Imports transformers.
        ),
        ({"privacy": LARGE_PATE}, {"code": "too_few_samples", "value": None}),
        (
            {"privacy": PATE, "method": [{"name": "knot", "weights": "bias"}]},
            {"key": "privacy.mechanism", "value": "pate"},
        ),
        (
            {"privacy": PATE, "method": [{"name": "lelp"}], "teacher": {"hidden_size": 64}},
            {"key": "privacy.mechanism", "value": "pate"},
        ),
        ({"student": {"model": "encoder", "name": "./gone"}}, {"key": "student.name"}),
        ({"teacher": {"model": "encoder", "name": "./gone"}}, {"key": "teacher.name"}),
        (
            {"method": [{"name": "lelp", "splitter": "pca"}], "teacher": HIDDEN},
            {"key": "teacher.embedding", "value": 8, "mentions": "12"},
        ),
        (
            {
                "method": [{"name": "lelp", "num_subclasses": 2}],
                "teacher": {"hidden_size": 64, "override": [{"clients": [1], "hidden_size": 0}]},
            },
            {"key": "teacher.override.0.hidden_size", "value": 0},
        ),
        (
            {"faults": {"rate": 1.0, "kinds": ["corrupt", "drop"]}},
            {"key": "faults.rate", "value": 1.0},
        ),
        (
            {"faults": {"rate": 0.5, "clients": ["client-7"]}},
            {"key": "faults.clients", "value": "client-7", "suggestion": "client-1"},
        ),
        (
            {"run": {"backend": "remote"}},
            {"key": "data.transfer.max_samples", "value": 9},
        ),
        (
            {
                "privacy": {"max_queries": 20},
                "algorithm": {"name": "one-shot"},
                "method": [{"name": "knot", "weights": "bias"}],
                "release": {"num_bias_inputs": 12},
            },
            {"key": "privacy.max_queries", "value": 20, "mentions": "21"},
        ),
    ],
)
def test_plan_rejects_infeasible_scenario(tables: dict[str, Any], expected: dict[str, Any]) -> None:
    with raises(FedkdError, **expected):
        plan(**tables)


def test_plan_only_warns_about_refusing_client_if_quorum_is_met() -> None:
    override = {"clients": [1], "min_train_samples": 1000}
    planned = plan(privacy={"override": [override]}, clients={"count": 2, "quorum": 1})
    warning = planned.warnings[codes(planned.warnings).index("client_would_refuse")]
    assert warning.details == {"key": "privacy.override.0.min_train_samples"}


def test_single_round_refuses_client_and_sample_subsampling() -> None:
    """Noise calibrated to ``samples_per_round`` would exceed the budget on all samples."""
    for key in ("samples_per_round", "clients_per_round"):
        with raises(ScenarioError, key=f"algorithm.{key}", code="unused_key"):
            plan(
                privacy=PATE,
                algorithm={"name": "consensus", "rounds": 1, key: 1},
                clients={"count": 2, "quorum": 2},
            )


def test_missing_epsilon_error_points_to_the_clients_override() -> None:
    override = {"clients": ["client-1"], "mechanism": {"name": "pate", "num_teachers": 2}}
    with raises(FedkdError, key="privacy.override.0.epsilon"):
        plan(privacy={"override": [override]})
    plan(privacy={"override": [override | {"epsilon": 3}]})
    plan(privacy={"override": [override], "epsilon": 3})


@pytest.mark.parametrize(
    ("backend", "per_seed", "total"),
    [("inline", 9, 13.9), ("remote", 5.9, 9)],
)
def test_privacy_forecast_splits_budget_across_seeds_only_in_deployment(
    backend: str, per_seed: float, total: float, tmp_path
) -> None:
    data = {
        "source": "generated:moods",
        "transfer": {"source": str(write_server_csv(tmp_path / "public.csv")), "max_samples": 50},
        "max_samples": 150,
    }
    scenario = make_scenario(privacy=PATE, seeds=[0, 1], run={"backend": backend}, data=data)
    federation = build_federation(scenario, 0)
    resolved = build_policies(scenario, federation)
    policy, event = resolved.policies["client-0"], resolved.events["client-0"]
    lines = list(describe_privacy_cost(scenario, federation, policy, event))
    shown = " ".join(text for _, text in make_plan(scenario).releases).lower()
    assert all(line.lower() in shown for line in lines)
    forecast = {line.code: line.details for line in lines if isinstance(line, Notice)}
    assert forecast["seed_cost"] == pytest.approx({"count": 50, "epsilon": per_seed}, abs=0.1)
    code = "shared_budget" if backend == "remote" else "separate_budgets"
    assert forecast[code]["epsilon"] == pytest.approx(total, abs=0.1)


@pytest.mark.parametrize("mechanism", ["gaussian", "none"])
def test_single_round_refuses_early_stopping(mechanism: str) -> None:
    privacy = {"mechanism": {"name": mechanism}, "epsilon": None if mechanism == "none" else 1}
    rounds = {"name": "consensus", "rounds": 1, "patience": 1}
    with raises(ScenarioError, key="algorithm.patience", code="unused_key"):
        plan(privacy=privacy, algorithm=rounds)

"""Tests for selecting a mechanism from a budget and forecasting its utility."""

import tomllib

import numpy as np
import pytest

from fedkd.app.report.leakage import describe_choices
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import dump_scenario, parse_scenario
from fedkd.errors import ModelError, PolicyError
from fedkd.federation.privacy.config import PrivacyConfig, PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.policy import check_policy, merge_policies
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.results.seed_result import load_results
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import deploy_reviews
from tests.cache.tiny import complete, tiny
from tests.errors import codes, raises

BUDGET = {"privacy": {"epsilon": 3}, "teacher.hidden_size": 0}


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({}, "gaussian"),
        ({"privacy.unit": "client"}, "gaussian"),
        ({"teacher.hidden_size": 4}, "dp-sgd"),
        ({"teacher.hidden_size": 4, "privacy.secure_aggregation": True}, "gaussian"),
        ({"algorithm": {"name": "consensus", "rounds": 2}}, "dp-sgd"),
        ({"aggregation.robust": "median"}, "dp-sgd"),
        ({"privacy.allowed_mechanisms": ["dp-sgd"]}, "dp-sgd"),
        ({"privacy.override": [{"clients": [1], "mechanism": {"name": "none"}}]}, "dp-sgd"),
        ({"privacy.mechanism": {"name": "pate", "num_teachers": 2}}, "pate"),
    ],
)
def test_selected_mechanism_passes_the_check_and_survives_saving(tmp_path, changes, name):
    scenario = tiny(tmp_path, BUDGET, changes, public=True)
    assert scenario.plan.privacy.for_client(0, "a").mechanism.name == name
    assert ("privacy.mechanism" in [c.key for c in make_plan(scenario).choices]) == (name != "pate")
    saved = parse_scenario(tomllib.loads(dump_scenario(scenario)), "saved")
    assert saved.plan.privacy == scenario.plan.privacy


@pytest.mark.parametrize("secure", [False, True])
def test_fine_tuned_backbone_does_not_count_as_frozen_features(tmp_path, secure):
    selected = []
    for fine_tune in (False, True):
        teacher = {"teacher": {"model": "backbone", "fine_tune": fine_tune, "hidden_size": 0}}
        changes = {"privacy": {"epsilon": 3, "secure_aggregation": secure}}
        scenario = tiny(tmp_path, teacher, changes, public=True)
        selected.append(scenario.plan.privacy.mechanism.name)
    assert selected == ["gaussian", "dp-sgd"]


@pytest.mark.slow
def test_check_names_fine_tuning_as_the_obstacle_to_dp(tmp_path):
    from tests.models.tiny_backbone import PIXELS, Y_TRUE, save_checkpoint

    save_checkpoint(tmp_path / "resnet")
    np.savez(tmp_path / "images.npz", x=PIXELS, y=Y_TRUE)
    backbone = {"model": "backbone", "name": str(tmp_path / "resnet")}
    values = {"name": "a", "clients": {"count": 2}, "method": [{"name": "cross-entropy"}]}
    transfer = {"from": "train", "max_samples": 4}
    values["data"] = {"source": str(tmp_path / "images.npz"), "transfer": transfer}
    values |= {"teacher": backbone | {"fine_tune": True}, "student": backbone}
    with raises(ModelError, key="teacher.fine_tune"):
        make_plan(parse_scenario(values | {"privacy": {"epsilon": 3}}))


def test_budget_of_one_client_selects_dp_sgd_for_it():
    privacy = PrivacyConfig(override=[{"clients": [0], "epsilon": 1}])
    assert [get_mechanism(privacy.for_client(i, "a")).name for i in (0, 1)] == ["dp-sgd", "none"]


def test_client_level_budget_never_falls_back_to_record_level():
    with raises(PolicyError, key="mechanism"):
        check_policy(merge_policies(PrivacyPolicy(epsilon=1, unit="client"), PrivacyPolicy()), 9)


@pytest.mark.whole_run
def test_check_and_run_explain_the_selection_and_warn_of_noise(tmp_path):
    scenario = tiny(tmp_path, BUDGET, {"privacy.epsilon": 0.1, "run.baselines": False}, public=True)
    (result,) = load_results(complete(scenario).root)
    (choice,) = (c for c in scenario.plan.choices if c.key == "privacy.mechanism")
    assert any(choice.reason in sentence for sentence in describe_choices([result]))
    warnings = make_plan(scenario).warnings
    assert warnings[codes(warnings).index("low_signal")] in result.warnings


@pytest.mark.parametrize(
    ("job", "name", "epsilon"), [((), "dp-sgd", 1), (("privacy.epsilon=8",), "gaussian", 2)]
)
@pytest.mark.whole_run
def test_deployed_policy_needs_only_a_budget(tmp_path, job, name, epsilon):
    deploy_reviews(root := tmp_path / "d", "epsilon = 2\n")
    run = run_job(root, submit(root, *job))
    assert {entry["mechanism"] for entry in run.records("ledger") if entry["unit"]} == {name}
    assert epsilon - 0.01 < seed_guarantee(run).epsilon <= epsilon

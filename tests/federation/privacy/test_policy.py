"""Tests for parsing, validating, merging and describing privacy policies."""

from pathlib import Path

import pytest
from pydantic import ValidationError

from fedkd.errors import PolicyError, ScenarioError
from fedkd.federation.privacy.config import PrivacyConfig, PrivacyPolicy
from fedkd.federation.privacy.description import describe_guarantee, disclaimers, mechanism_label
from fedkd.federation.privacy.policy import (
    check_policy,
    merge_policies,
    read_client_policy,
    read_policy,
    write_policy,
)
from tests.end_to_end.small import small
from tests.errors import raises

INVALID_POLICIES = {
    "syntax": ("unit = 'record'\nepsilon = = 3\n", {"code": "invalid_toml", "mentions": "2"}),
    "unknown key": ("unit = 'record'\nepsilom = 3\n", {"line": 2}),
    "epsilon zero": ("epsilon = 0\nmechanism = { name = 'dp-sgd' }\n", {"line": 1}),
    "epsilon negative": ("mechanism = { name = 'dp-sgd' }\nepsilon = -2\n", {"line": 2}),
    "delta one": ("delta = 1\n", {"line": 1}),
    "other unit": ("unit = 'client'\nmechanism = { name = 'dp-sgd' }\n", {"key": "unit"}),
    "no such mechanism": ("mechanism = { name = 'magic' }\n", {"line": 1}),
    "parameter": (
        "mechanism = { name = 'dp-sgd', temperature = 2 }\n",
        {"key": "mechanism.temperature"},
    ),
    "removed mechanism": ("mechanism = { name = 'top-k' }\n", {"code": "unknown_name"}),
    "removed hard labels": ("mechanism = { name = 'argmax' }\n", {"code": "unknown_name"}),
    "removed choice": ("allowed_mechanisms = ['prototypes']\n", {"code": "unknown_name"}),
    "removed requests": ("allowed_requests = ['describe']\n", {"code": "unknown_key", "line": 1}),
    "removed budget": ("vocabulary_epsilon = 1\n", {"code": "unknown_key", "line": 1}),
    "bad encoding": ("\xff", {"code": "invalid_toml"}),
}


@pytest.mark.parametrize("name", INVALID_POLICIES)
def test_invalid_policy_file_reports_the_offending_line_or_key(name, tmp_path: Path):
    text, fields = INVALID_POLICIES[name]
    (tmp_path / "policy.toml").write_bytes(text.encode("latin-1"))
    with raises(PolicyError, **fields):
        read_policy(tmp_path)


def test_policy_round_trips_through_toml(tmp_path):
    assert read_policy(tmp_path) is None
    policy = PrivacyPolicy(
        epsilon=3,
        delta=1e-6,
        mechanism={"name": "pate", "noise_scale": 20},
        max_queries=10,
        allow=("predictions",),
    )
    write_policy(tmp_path, policy)
    assert read_policy(tmp_path) == policy


@pytest.mark.parametrize(
    ("policy", "num_samples", "key"),
    [
        (PrivacyPolicy(epsilon=3), 100, "mechanism"),
        (PrivacyPolicy(epsilon=3, delta=0.01, mechanism={"name": "dp-sgd"}), 100, "delta"),
        (PrivacyPolicy(min_train_samples=50), 49, "min_train_samples"),
    ],
)
def test_check_policy_rejects_settings_the_client_cannot_satisfy(policy, num_samples, key):
    with raises(PolicyError, key=key):
        check_policy(policy, num_samples)


@pytest.mark.usefixtures("hard_labels")
def test_post_processing_cannot_satisfy_a_budget():
    with raises(PolicyError, key="mechanism"):
        check_policy(PrivacyPolicy(epsilon=3, mechanism={"name": "hard-labels"}), 100)


def test_scenario_can_only_tighten_a_clients_policy():
    local = PrivacyPolicy(
        epsilon=3, delta=1e-6, max_queries=100, mechanism={"name": "pate", "noise_scale": 2}
    )
    requested = PrivacyPolicy(
        epsilon=9,
        delta=1e-5,
        max_queries=5000,
        min_train_samples=7,
        allow=("predictions",),
        mechanism={"name": "pate", "noise_scale": 1},
    )
    merged = merge_policies(local, requested)
    assert (merged.epsilon, merged.delta, merged.max_queries, merged.min_train_samples) == (
        3,
        1e-6,
        100,
        7,
    )
    assert merged.mechanism.noise_scale == 2 and merged.allow == ("predictions",)
    stronger = PrivacyPolicy(epsilon=1, mechanism={"name": "pate", "noise_scale": 5})
    assert merge_policies(local, stronger).epsilon == 1
    assert merge_policies(local, stronger).mechanism.noise_scale == 5
    assert merge_policies(local, PrivacyPolicy()).mechanism == local.mechanism


@pytest.mark.parametrize(
    ("local", "requested", "merged"),
    [
        (
            {"name": "dp-sgd", "noise_multiplier": 2},
            {
                "name": "dp-sgd",
                "noise_multiplier": 1,
                "steps": 10_000,
                "max_grad_norm": 3,
            },
            {
                "name": "dp-sgd",
                "noise_multiplier": 2,
                "steps": 30,
                "max_grad_norm": 3,
            },
        ),
        (
            {"name": "dp-sgd", "noise_multiplier": 2},
            {"name": "dp-sgd", "steps": 10, "noise_multiplier": 3},
            {"name": "dp-sgd", "steps": 10, "noise_multiplier": 3},
        ),
    ],
)
def test_merge_policies_keeps_stricter_mechanism_parameters_including_defaults(
    local, requested, merged
):
    policies = (PrivacyPolicy(mechanism=mechanism) for mechanism in (local, requested))
    assert merge_policies(*policies).mechanism == PrivacyPolicy(mechanism=merged).mechanism


@pytest.mark.usefixtures("hard_labels")
def test_merge_policies_rejects_conflicting_mechanism_or_privacy_unit():
    local = PrivacyPolicy(epsilon=3, mechanism={"name": "dp-sgd"})
    with raises(PolicyError, key="privacy.mechanism", value="hard-labels"):
        merge_policies(local, PrivacyPolicy(mechanism={"name": "hard-labels"}))
    with raises(PolicyError, key="privacy.unit", value="client"):
        merge_policies(PrivacyPolicy(unit="record"), PrivacyPolicy(unit="client"))
    with raises(PolicyError, key="privacy.mechanism", value="pate"):
        merge_policies(
            PrivacyPolicy(allowed_mechanisms=("dp-sgd",)),
            PrivacyPolicy(mechanism={"name": "pate"}),
        )
    assert (
        merge_policies(PrivacyPolicy(allowed_mechanisms=("dp-sgd",)), local).mechanism.name
        == "dp-sgd"
    )


@pytest.mark.parametrize(
    "privacy",
    [
        {"epsilon": 0},
        {"delta": 1.5},
        {"unit": "client", "mechanism": {"name": "pate"}},
        {"epsilom": 3},
    ],
)
def test_scenario_rejects_invalid_privacy_settings(privacy, tmp_path):
    with raises(ScenarioError, key=f"privacy.{next(iter(privacy))}"):
        small(tmp_path, privacy=privacy)


def test_mechanism_override_must_match_the_shared_privacy_unit():
    local = {"clients": [0], "mechanism": {"name": "pate"}}
    with raises(ValidationError, key="unit", value="client"):
        PrivacyConfig(unit="client", override=[local])


def test_override_with_mechanism_none_does_not_inherit_epsilon():
    opt_out = {"clients": [0], "mechanism": {"name": "none"}}
    privacy = PrivacyConfig(epsilon=3, mechanism={"name": "dp-sgd"}, override=[opt_out])
    assert [privacy.for_client(index, "a").epsilon for index in (0, 1)] == [None, 3]
    check_policy(privacy.for_client(0, "a"), 100)
    local = PrivacyConfig(mechanism={"name": "dp-sgd"}, override=[opt_out | {"epsilon": 3}])
    with raises(PolicyError, key="mechanism", value="none"):
        check_policy(local.for_client(0, "a"), 100)


def test_overrides_apply_per_client_and_privacy_table_changes_config_hash(tmp_path):
    privacy = PrivacyConfig(
        epsilon=3,
        mechanism={"name": "dp-sgd"},
        override=[{"clients": [1], "epsilon": 1}, {"clients": ["c"], "min_train_samples": 9}],
    )
    assert privacy.for_client(0, "a").epsilon == 3
    assert privacy.for_client(1, "b").epsilon == 1
    assert privacy.for_client(2, "c").min_train_samples == 9
    plain, private = (
        small(tmp_path, public=True),
        small(tmp_path, public=True, privacy={"delta": 1e-6}),
    )
    assert plain.config_hash != private.config_hash
    assert plain.privacy is None


@pytest.mark.usefixtures("hard_labels")
def test_guarantee_description_states_budget_only_for_dp_mechanisms():
    unprotected = describe_guarantee(PrivacyPolicy())
    assert "1e-05" not in unprotected
    heuristic = PrivacyPolicy(mechanism={"name": "hard-labels"})
    text = describe_guarantee(heuristic)
    assert unprotected in text and heuristic.mechanism.resolve().description in text
    private = PrivacyPolicy(epsilon=3.25, mechanism={"name": "dp-sgd"})
    text = describe_guarantee(private)
    assert "3.25" in text and "1e-05" in text and private.mechanism.resolve().rationale in text


def test_privacy_disclaimers_depend_on_the_mechanism():
    config = PrivacyConfig(epsilon=3, mechanism={"name": "pate"})
    general, unprotected = disclaimers(None)
    lines = disclaimers(config)
    assert general in lines and len(set(lines)) == 5  # also three about DP and one about records
    mixed = PrivacyConfig(override=[{"clients": [0], "epsilon": 3, "mechanism": {"name": "pate"}}])
    assert set(disclaimers(mixed)) == {*lines, unprotected}
    assert unprotected not in disclaimers(config)


@pytest.mark.usefixtures("hard_labels")
def test_mechanism_display_name_flags_non_dp_heuristics():
    assert mechanism_label("hard-labels").startswith("none")
    for name in ("none", "dp-sgd", "pate", "not-installed"):
        assert mechanism_label(name) == name


def own_policy(folder, text):
    """Read a policy as a deployed client does, after it has been written out again."""
    (folder / "policy.toml").write_text(text)
    write_policy(folder, read_policy(folder))
    return read_client_policy(folder)


def test_empty_list_of_statistics_allows_none(tmp_path):
    job = PrivacyPolicy(statistics=[{"name": "evaluation"}])
    assert merge_policies(own_policy(tmp_path, ""), job).statistics == job.statistics
    with raises(PolicyError, key="privacy.statistics", value="evaluation"):
        merge_policies(own_policy(tmp_path, "statistics = []"), job)


@pytest.mark.parametrize("table", ["{}", "{ name = 'none' }"])
def test_written_mechanism_is_not_left_to_selection(tmp_path, table):
    job = PrivacyPolicy()
    assert merge_policies(own_policy(tmp_path, "epsilon = 1"), job).mechanism.name == "dp-sgd"
    with raises(PolicyError, key="mechanism"):
        check_policy(
            merge_policies(own_policy(tmp_path, f"epsilon = 1\nmechanism = {table}"), job), 9
        )


def test_policy_without_a_statistics_cost_gives_the_statistics_no_budget(tmp_path):
    own = own_policy(tmp_path, "epsilon = 1\nmechanism = { name = 'dp-sgd' }")
    job = PrivacyPolicy(mechanism={"name": "dp-sgd", "statistics_cost": 30})
    assert merge_policies(own, job).mechanism.resolve().statistics_cost == 0

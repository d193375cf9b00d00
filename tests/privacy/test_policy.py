"""A client's policy: what parses, what is refused, and that a scenario can only be stricter."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic import ValidationError

from fedkd.errors import PolicyError, ScenarioError
from fedkd.privacy.description import describe_guarantee, disclaimers, mechanism_label
from fedkd.privacy.policy import check_policy, merge_policies, read_policy, write_policy
from fedkd.scenario.privacy import PrivacyConfig, PrivacyPolicy
from tests.errors import raises
from tests.system.small import small

BAD = {
    "syntax": ("unit = 'record'\nepsilon = = 3\n", {"mentions": "line 2"}),
    "unknown key": ("unit = 'record'\nepsilom = 3\n", {"line": 2}),
    "epsilon zero": ("epsilon = 0\nmechanism = { name = 'dp-sgd' }\n", {"line": 1}),
    "epsilon negative": ("mechanism = { name = 'dp-sgd' }\nepsilon = -2\n", {"line": 2}),
    "delta one": ("delta = 1\n", {"line": 1}),
    "unit": ("unit = 'record'\nmechanism = { name = 'laplace' }\n", {"key": "unit"}),
    "other unit": ("unit = 'client'\nmechanism = { name = 'dp-sgd' }\n", {"key": "unit"}),
    "no such mechanism": ("mechanism = { name = 'magic' }\n", {"line": 1}),
    "parameter": (
        "mechanism = { name = 'dp-sgd', temperature = 2 }\n",
        {"key": "mechanism.temperature"},
    ),
    "missing parameter": ("mechanism = { name = 'top-k' }\n", {"key": "mechanism.k"}),
    "uncovered": (
        "epsilon = 3\nmechanism = { name = 'dp-sgd' }\nallowed_requests = ['predict_transfer', 'evaluate']\n",
        {"line": 3},
    ),
    "uncovered without a cap": (
        "mechanism = { name = 'dp-sgd', noise_multiplier = 2 }\nallowed_requests = ['predict_transfer', 'evaluate']\n",
        {"line": 2},
    ),
    "uncovered bias": (
        "mechanism = { name = 'pate', noise_scale = 9 }\nallowed_requests = ['predict_transfer', 'bias']\n",
        {"line": 2},
    ),
    "bytes": ("\xff", {"mentions": "policy.toml"}),
}


@pytest.mark.parametrize("name", BAD)
def test_a_policy_that_cannot_be_read_names_the_line(name, tmp_path: Path):
    text, fields = BAD[name]
    (tmp_path / "policy.toml").write_bytes(text.encode("latin-1"))
    with raises(PolicyError, **fields):
        read_policy(tmp_path)


def test_a_policy_is_read_as_it_was_written(tmp_path):
    assert read_policy(tmp_path) is None
    terms = PrivacyPolicy(
        epsilon=3,
        delta=1e-6,
        mechanism={"name": "pate", "noise_scale": 20},
        max_queries=10,
        max_near_duplicate_fraction=0.0,
        allowed_requests=("describe", "train", "predict_transfer"),
    )
    write_policy(tmp_path, terms)
    assert read_policy(tmp_path) == terms


@pytest.mark.parametrize(
    ("terms", "rows", "told"),
    [
        (PrivacyPolicy(epsilon=3), 100, "bound epsilon"),
        (PrivacyPolicy(epsilon=3, mechanism={"name": "argmax"}), 100, "bound epsilon"),
        (PrivacyPolicy(epsilon=3, delta=0.01, mechanism={"name": "dp-sgd"}), 100, "1 / rows"),
        (PrivacyPolicy(min_train_samples=50), 49, "min_train_samples=50"),
    ],
)
def test_terms_that_mean_nothing_for_a_client_are_refused(terms, rows, told):
    with pytest.raises(PolicyError, match=told):
        check_policy(terms, rows)


def test_a_scenario_can_only_be_stricter():
    own = PrivacyPolicy(
        epsilon=3, delta=1e-6, max_queries=100, mechanism={"name": "gaussian", "noise_scale": 2}
    )
    asked = PrivacyPolicy(
        epsilon=9,
        delta=1e-5,
        max_queries=5000,
        min_train_samples=7,
        allowed_requests=("predict_transfer",),
        mechanism={"name": "gaussian", "noise_scale": 1},
    )
    both = merge_policies(own, asked)
    assert (both.epsilon, both.delta, both.max_queries, both.min_train_samples) == (3, 1e-6, 100, 7)
    assert both.mechanism.noise_scale == 2 and both.allowed_requests == ("predict_transfer",)
    stronger = PrivacyPolicy(epsilon=1, mechanism={"name": "gaussian", "noise_scale": 5})
    assert merge_policies(own, stronger).epsilon == 1
    assert merge_policies(own, stronger).mechanism.noise_scale == 5
    assert merge_policies(own, PrivacyPolicy()).mechanism == own.mechanism


@pytest.mark.parametrize(
    ("own", "asked", "merged"),
    [
        # 10,000 steps would have cost an epsilon of 2,081 instead of 5.56.
        (
            {"name": "dp-sgd", "noise_multiplier": 2},
            {
                "name": "dp-sgd",
                "noise_multiplier": 1,
                "steps": 10_000,
                "sample_rate": 0.9,
                "max_grad_norm": 3,
            },
            {
                "name": "dp-sgd",
                "noise_multiplier": 2,
                "steps": 100,
                "sample_rate": 0.2,
                "max_grad_norm": 3,
            },
        ),
        (
            {"name": "dp-sgd", "noise_multiplier": 2},
            {"name": "dp-sgd", "steps": 10, "noise_multiplier": 3},
            {"name": "dp-sgd", "steps": 10, "noise_multiplier": 3},
        ),
        (
            {"name": "gaussian", "noise_scale": 2},
            {"name": "gaussian", "clip_norm": 0.5},
            {"name": "gaussian", "noise_scale": 2, "clip_norm": 0.5},
        ),
        (
            {"name": "laplace", "noise_scale": 2, "clip_norm": 0.1},
            {"name": "laplace", "clip_norm": 2},
            {"name": "laplace", "noise_scale": 2, "clip_norm": 0.1},
        ),
        (
            {"name": "randomized-response", "epsilon_per_query": 0.2},
            {"name": "randomized-response", "epsilon_per_query": 5},
            {"name": "randomized-response", "epsilon_per_query": 0.2},
        ),
        ({"name": "top-k", "k": 2}, {"name": "top-k", "k": 5}, {"name": "top-k", "k": 2}),
    ],
)
def test_a_scenario_fills_nothing_with_less_than_the_default(own, asked, merged):
    policies = (PrivacyPolicy(mechanism=mechanism) for mechanism in (own, asked))
    assert merge_policies(*policies).mechanism == PrivacyPolicy(mechanism=merged).mechanism


def test_a_scenarios_mechanism_leaves_only_requests_that_it_covers():
    own = PrivacyPolicy(allowed_requests=("predict_transfer", "bias", "evaluate"))
    asked = PrivacyPolicy(mechanism={"name": "pate", "noise_scale": 9})
    assert merge_policies(own, asked).allowed_requests == ("predict_transfer",)


def test_a_scenario_that_asks_for_another_mechanism_or_unit_is_refused():
    own = PrivacyPolicy(epsilon=3, mechanism={"name": "dp-sgd"})
    with pytest.raises(PolicyError, match="dp-sgd"):
        merge_policies(own, PrivacyPolicy(mechanism={"name": "argmax"}))
    with pytest.raises(PolicyError, match="unit"):
        merge_policies(PrivacyPolicy(unit="record"), PrivacyPolicy(unit="client"))
    with pytest.raises(PolicyError, match="allowed_mechanisms"):
        merge_policies(
            PrivacyPolicy(allowed_mechanisms=("dp-sgd",)),
            PrivacyPolicy(mechanism={"name": "laplace"}),
        )
    assert (
        merge_policies(PrivacyPolicy(allowed_mechanisms=("dp-sgd",)), own).mechanism.name
        == "dp-sgd"
    )


@pytest.mark.parametrize(
    "privacy",
    [
        {"epsilon": 0},
        {"delta": 1.5},
        {"unit": "record", "mechanism": {"name": "laplace"}},
        {"epsilom": 3},
    ],
)
def test_a_scenario_with_impossible_privacy_is_refused(privacy, tmp_path):
    with raises(ScenarioError, mentions="privacy"):
        small(tmp_path, privacy=privacy)


def test_a_client_with_another_mechanism_answers_what_that_covers_of_the_common_requests():
    """It was a fault of its own policy, in `fedkd check` already."""
    own = {"clients": [0], "mechanism": {"name": "randomized-response"}}
    privacy = PrivacyConfig(
        allowed_requests=["train", "predict_transfer", "predict_test"], override=[own]
    )
    requests = [privacy.for_client(index, "a").allowed_requests for index in (0, 1)]
    assert requests == [
        ("train", "predict_transfer"),
        ("train", "predict_transfer", "predict_test"),
    ]


def test_a_common_unit_holds_for_every_client():
    own = {"clients": [0], "mechanism": {"name": "gaussian"}}
    with pytest.raises(ValidationError, match=r"unit='record' to be absent .* protects a client"):
        PrivacyConfig(unit="record", mechanism={"name": "dp-sgd"}, override=[own])


def test_a_client_that_names_no_protection_has_no_use_for_the_common_epsilon():
    load_client = {"clients": [0], "mechanism": {"name": "none"}}
    privacy = PrivacyConfig(epsilon=3, mechanism={"name": "dp-sgd"}, override=[load_client])
    assert [privacy.for_client(index, "a").epsilon for index in (0, 1)] == [None, 3]
    check_policy(privacy.for_client(0, "a"), 100)
    own = PrivacyConfig(mechanism={"name": "dp-sgd"}, override=[load_client | {"epsilon": 3}])
    with pytest.raises(PolicyError, match="bound epsilon"):
        check_policy(own.for_client(0, "a"), 100)


def test_overrides_reach_their_client_and_no_table_keeps_the_configuration(tmp_path):
    privacy = PrivacyConfig(
        epsilon=3,
        mechanism={"name": "dp-sgd"},
        override=[{"clients": [1], "epsilon": 1}, {"clients": ["c"], "min_train_samples": 9}],
    )
    assert privacy.for_client(0, "a").epsilon == 3
    assert privacy.for_client(1, "b").epsilon == 1
    assert privacy.for_client(2, "c").min_train_samples == 9
    plain, private = small(tmp_path), small(tmp_path, privacy={"delta": 1e-6})
    assert plain.config_hash != private.config_hash
    assert plain.privacy is None


def test_words_claim_what_is_proved_and_no_more():
    assert "No formal" in describe_guarantee(PrivacyPolicy())
    assert "undone" in describe_guarantee(
        PrivacyPolicy(mechanism={"name": "temperature", "temperature": 2})
    )
    text = describe_guarantee(PrivacyPolicy(epsilon=3, mechanism={"name": "dp-sgd"}))
    assert "epsilon 3" in text and "one training record" in text
    claims = " ".join(disclaimers(PrivacyConfig(epsilon=3, mechanism={"name": "pate"})))
    assert "not publishable" in claims and "number of private rows" in claims
    assert "Without a guarantee" in " ".join(disclaimers(None))


def test_reports_mark_output_perturbations_and_negative_baselines():
    for name in ("rounding", "temperature", "top-k", "argmax"):
        assert mechanism_label(name).startswith("none")
    for name in ("laplace", "gaussian", "randomized-response"):
        assert "negative baseline" in mechanism_label(name)
    for name in ("none", "dp-sgd", "pate", "not-installed"):
        assert mechanism_label(name) == name

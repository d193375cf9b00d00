"""A policy's one list of allowed releases."""

from itertools import product

import pytest

from fedkd.algorithms import ClippedSums, Step
from fedkd.app.scenario.consent import check_policy_entries, check_scenario_entries
from fedkd.errors import PolicyError
from fedkd.federation.admission import Admission
from fedkd.federation.privacy.config import PrivacyConfig, PrivacyPolicy
from fedkd.federation.privacy.policy import merge_policies, parse_policy
from fedkd.federation.trust import with_consent
from fedkd.models.spec import ModelSpec
from tests.errors import raises

NAMES = {"predictions", "bias", "validation", "custom"}
# A list, and what it allows in policy.toml and in a scenario.
LISTS = [
    (["defaults"], {"predictions", "bias"}, NAMES),
    ([], set(), set()),
    (["predictions"], {"predictions"}, {"predictions"}),
    (["validation", "bias", "-bias"], {"validation"}, {"validation"}),
    (["defaults", "custom"], NAMES - {"validation"}, NAMES),
    (["defaults", "-bias"], {"predictions"}, NAMES - {"bias"}),
]
SUMS = ClippedSums({"size": (1,)}, max_norm=1)


def allowed(policy, *, deployed):
    return {name for name in NAMES if policy.allows(name, deployed=deployed)}


def test_job_gets_only_what_both_lists_allow():
    for (own, granted, _), (job, _, asked) in product(LISTS, LISTS):
        assert allowed(PrivacyPolicy(allow=job), deployed=False) == asked
        merged = merge_policies(PrivacyPolicy(allow=own), PrivacyPolicy(allow=job))
        assert allowed(merged, deployed=True) == granted & asked


@pytest.mark.parametrize(
    ("shared", "override", "expected"),
    [
        (["predictions", "bias"], ["defaults", "-bias"], {"predictions"}),
        (["defaults", "-bias", "-custom"], ["defaults", "bias"], NAMES - {"custom"}),
        (["defaults"], ["predictions"], {"predictions"}),
        (["defaults"], [], set()),
        (["bias"], None, {"bias"}),
    ],
)
def test_defaults_of_an_override_are_the_shared_list(shared, override, expected):
    privacy = PrivacyConfig(
        allow=shared, delta=1e-7, override=[{"clients": [0], "allow": override}]
    )
    policy = PrivacyConfig(**privacy.model_dump()).for_client(0, "a")
    assert allowed(policy, deployed=False) == expected
    assert policy.delta == 1e-7


@pytest.mark.parametrize(
    ("entries", "mechanism", "consent", "missing"),
    [
        (["defaults", "exact_statistics"], "none", (), "allow.mine.custom"),
        (["mine.custom"], "none", (), None),
        (["custom", "other.custom"], "none", (), "allow.mine.custom"),
        (["defaults"], "gaussian", (), "allow.mine.custom"),
        (["mine.custom"], "gaussian", (), None),
        (["predictions"], "gaussian", ("predictions",), "allow.mine.custom"),
        (["defaults", "-mine.custom"], "gaussian", (), "allow.mine.custom"),
        (["defaults", "mine.custom"], "gaussian", ("validation",), "allow.validation"),
    ],
)
def test_step_of_a_plugin_needs_its_own_entry(entries, mechanism, consent, missing):
    assert (
        missing_entry(Step("custom", 1, print, SUMS, consent=consent), entries, mechanism)
        == missing
    )


@pytest.mark.parametrize("name", ["defaults", "test_metrics"])
def test_step_cannot_borrow_consent_through_its_name(name):
    assert missing_entry(Step(name, 1, print, SUMS), [name], "none") == f"allow.mine.{name}"


def missing_entry(step, entries, mechanism):
    policy = PrivacyPolicy(allow=entries, mechanism={"name": mechanism})
    admission = Admission(policy, ModelSpec(model="bow"), deployed=True, secure=False)
    error = admission.refusal(with_consent(step, "mine", is_shipped=False))
    return error and error.key


@pytest.mark.parametrize("entry", ["anchored-rounds", "-anchord_rounds"])
def test_typo_is_refused_with_a_suggestion(entry):
    entries = ["defaults", entry]
    with raises(PolicyError, key="allow", suggestion="anchored_rounds"):
        check_policy_entries(PrivacyPolicy(allow=entries))
    with raises(PolicyError, key="privacy.override.0.allow", suggestion="anchored_rounds"):
        check_scenario_entries(PrivacyConfig(override=[{"clients": [0], "allow": entries}]))


@pytest.mark.parametrize("entries", [["-bias"], ["defaults", "!bias"], ["bias", "-defaults"]])
def test_misleading_list_is_refused(entries):
    with raises(PolicyError, key="allow"):
        parse_policy({"allow": entries})

"""Reject ``[aggregation]`` options that conflict with the privacy settings, method or task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from fedkd.errors import ScenarioError, expected
from fedkd.methods.base import Method
from fedkd.scenario.adversaries import AdversaryConfig
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.privacy import PrivacyConfig

Setting = Literal[
    "secure aggregation", "noisy-probabilities", "noisy-labels", "each teacher", "topics"
]
# How each setting is described in error messages.
_SETTINGS: Mapping[Setting, str] = {
    "secure aggregation": "secure_aggregation",
    "noisy-probabilities": "noise on every answer",
    "noisy-labels": "a mechanism that releases labels alone",
    "each teacher": "a method that learns from each teacher",
    "topics": "[topics]",
}


@dataclass(frozen=True)
class CompatibilityRule:
    """Some values of a key, and why they do not go together with some settings.

    Attributes:
        key: in ``[aggregation]``, or "adversary".
        values: that the obstacles are about. Empty for all but the default.
        conflicts: a few words for each setting in which these values mean nothing or give
            something away.
    """

    key: str
    values: tuple[str, ...]
    conflicts: Mapping[Setting, str]


_ONE_SUM = "the server sees one sum"
_ALONE = "it would leave a client alone"
_NO_LABELS = "words are no labels"
_NOT_COVERED = "the noise covers labels alone"
_FOR_THE_MEAN = "there is no mean to replace"
COMPATIBILITY_RULES = (
    CompatibilityRule("prior_correction", ("mean-prediction",), {"topics": _NO_LABELS}),
    CompatibilityRule(
        "prior_correction",
        ("bias",),
        {"secure aggregation": _ALONE, "noisy-labels": _NOT_COVERED, "topics": _NO_LABELS},
    ),
    CompatibilityRule("prior_strength", ("tuned",), {"topics": _NO_LABELS}),
    CompatibilityRule(
        "abstain",
        ("density-ratio",),
        {
            "secure aggregation": _ALONE,
            "noisy-probabilities": "no noise covers the ratios",
            "noisy-labels": _NOT_COVERED,
            "topics": "weights = 'likelihood' does it",
        },
    ),
    CompatibilityRule(
        "robust",
        ("median", "trimmed-mean", "geometric-median"),
        {"secure aggregation": _ONE_SUM, "each teacher": _FOR_THE_MEAN, "topics": _NO_LABELS},
    ),
    CompatibilityRule(
        "robust", ("agreement", "expguard"), {"secure aggregation": _ONE_SUM, "topics": _NO_LABELS}
    ),
    CompatibilityRule("max_client_weight", (), {"secure aggregation": "clients weigh themselves"}),
    CompatibilityRule("adversary", (), {"topics": _NO_LABELS}),
)


def check_compatibility(
    methods: Sequence[Method],
    targets: AggregationConfig,
    privacy: PrivacyConfig | None,
    adversaries: Sequence[AdversaryConfig],
    *,
    topics: bool = False,
) -> None:
    """Refuse what a scenario asks for and cannot have; a default that means nothing is left alone.

    Args:
        methods: those of the scenario, none for topic models.
        targets: its ``[aggregation]``.
        privacy: its ``[privacy]``.
        adversaries: its ``[[adversary]]``.
        topics: whether the clients have topic models.
    Raises:
        ScenarioError: naming the key and why.
    """
    common = _privacy_settings(privacy)
    if topics:
        common.add("topics")
    asked = _asked(targets) | ({"adversary": len(adversaries)} if adversaries else {})
    _refuse(asked, common, "aggregation")
    for number, method in enumerate(methods):
        own = method.aggregation or AggregationConfig()
        settings: set[Setting] = set()
        if not method.uses_teacher_mean:
            settings.add("each teacher")
        _refuse(_asked(own), common | settings, f"method.{number}.aggregation")
        rest = asked.keys() - own.model_fields_set
        _refuse(
            {key: asked[key] for key in rest},
            settings,
            "aggregation",
            f"method.{number}.aggregation",
        )


def _asked(table: AggregationConfig) -> dict[str, Any]:
    """Return what a table asks for by key, without keys that ask for nothing."""
    values = table.model_dump(exclude_unset=True)
    return {key: value for key, value in values.items() if value not in ("none", 0, 1)}


def _refuse(
    asked: Mapping[str, Any], settings: set[Setting], table: str, exempted: str | None = None
) -> None:
    """Raise for the first obstacle; ``exempted`` is the method's table that could go without."""
    for feature in COMPATIBILITY_RULES:
        value = asked.get(feature.key)
        if value is None or (feature.values and value not in feature.values):
            continue
        for setting in sorted(settings & set(feature.conflicts)):
            key = feature.key if feature.key == "adversary" else f"{table}.{feature.key}"
            relation = f"be absent with {_SETTINGS[setting]}: {feature.conflicts[setting]}"
            remedy = f"{exempted}.{feature.key} = 'none'" if exempted else f"removing {feature.key}"
            raise ScenarioError(expected(key, value, relation, remedy))


def _privacy_settings(privacy: PrivacyConfig | None) -> set[Setting]:
    """Return what the scenario's mechanisms, overrides included, amount to."""
    if privacy is None:
        return set()
    specs = [privacy.mechanism, *(override.mechanism for override in privacy.override)]
    protections = {spec.resolve().protection for spec in specs if spec is not None}
    settings: set[Setting] = {setting for setting in _SETTINGS if setting in protections}
    if privacy.secure_aggregation:
        settings.add("secure aggregation")
    return settings

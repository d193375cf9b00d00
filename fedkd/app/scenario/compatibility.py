"""Reject ``[aggregation]`` options that conflict with the privacy settings, method or task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from fedkd.aggregation.config import AggregationConfig
from fedkd.errors import ScenarioError
from fedkd.federation.adversaries import AdversaryConfig
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.methods.base import Method

Setting = Literal["secure aggregation", "noisy-labels", "each teacher", "topics"]
# How each setting is described in error messages.
_SETTINGS: Mapping[Setting, str] = {
    "secure aggregation": "secure aggregation",
    "noisy-labels": "a privacy mechanism that only releases labels",
    "each teacher": "a method that uses each teacher's individual predictions",
    "topics": "topic models",
}


@dataclass(frozen=True)
class CompatibilityRule:
    """A rule that lists the settings with which an aggregation option cannot be combined.

    Attributes:
        key: A key of ``[aggregation]``, or "adversary".
        values: Values that the rule applies to. If empty, it applies whenever the option is on.
        conflicts: The reason for the conflict with each setting, shown in error messages.
    """

    key: str
    values: tuple[str, ...]
    conflicts: Mapping[Setting, str]


_SUM_ONLY = "the server only sees the sum of the predictions"
_REVEALS_CLIENT = "it would reveal an individual client's statistics"
_NO_CLASSES = "it only applies to classification"
_UNPROTECTED = "the mechanism does not protect the additional statistics"
_NO_MEAN = "the method has no mean to replace"
COMPATIBILITY_RULES = (
    CompatibilityRule("prior_correction", ("mean-prediction",), {"topics": _NO_CLASSES}),
    CompatibilityRule(
        "prior_correction",
        ("bias",),
        {
            "secure aggregation": _REVEALS_CLIENT,
            "noisy-labels": _UNPROTECTED,
            "topics": _NO_CLASSES,
        },
    ),
    CompatibilityRule("prior_strength", ("tuned",), {"topics": _NO_CLASSES}),
    CompatibilityRule(
        "instance_weights", ("open-set",), {"topics": "they use `weights = 'likelihood'` instead"}
    ),
    CompatibilityRule(
        "robust",
        ("median", "trimmed-mean", "geometric-median"),
        {"secure aggregation": _SUM_ONLY, "each teacher": _NO_MEAN, "topics": _NO_CLASSES},
    ),
    CompatibilityRule(
        "robust",
        ("agreement", "expguard"),
        {"secure aggregation": _SUM_ONLY, "topics": _NO_CLASSES},
    ),
    CompatibilityRule("max_client_weight", (), {}),
    CompatibilityRule("adversary", (), {"topics": _NO_CLASSES}),
)


def check_compatibility(
    methods: Sequence[Method],
    aggregation: AggregationConfig,
    privacy: PrivacyConfig | None,
    adversaries: Sequence[AdversaryConfig],
    *,
    topics: bool = False,
) -> None:
    """Raise :class:`ScenarioError` if an explicitly set option violates a compatibility rule."""
    common = _privacy_settings(privacy)
    if topics:
        common.add("topics")
    options = _enabled_options(aggregation) | (
        {"adversary": len(adversaries)} if adversaries else {}
    )
    _check_rules(options, common, "aggregation")
    for index, method in enumerate(methods):
        overrides = method.aggregation or AggregationConfig()
        individual = method.requirements.predictions == "individual"
        settings: set[Setting] = {"each teacher"} if individual else set()
        path = f"method.{index}.aggregation"
        _check_rules(_enabled_options(overrides), common | settings, path)
        inherited = {key: options[key] for key in options.keys() - overrides.model_fields_set}
        _check_rules(inherited, settings, "aggregation", path)


def _enabled_options(table: AggregationConfig) -> dict[str, Any]:
    """Return the explicitly set aggregation options, except disabled ones ("none", 0 or 1)."""
    values = table.model_dump(exclude_unset=True)
    return {key: value for key, value in values.items() if value not in ("none", 0, 1)}


def _check_rules(
    options: Mapping[str, Any], settings: set[Setting], table: str, override: str | None = None
) -> None:
    """Raise :class:`ScenarioError` if an aggregation option conflicts with one of ``settings``."""
    for rule in COMPATIBILITY_RULES:
        value = options.get(rule.key)
        if value is None or (rule.values and value not in rule.values):
            continue
        for setting in sorted(settings & set(rule.conflicts)):
            raise ScenarioError(
                f"$key cannot be $value with {_SETTINGS[setting]}: {rule.conflicts[setting]}.",
                key=rule.key if rule.key == "adversary" else f"{table}.{rule.key}",
                value=value,
                hint=f"Set `{override}.{rule.key} = 'none'`." if override else "Remove it.",
            )


def _privacy_settings(privacy: PrivacyConfig | None) -> set[Setting]:
    if privacy is None:
        return set()
    specs = [privacy.mechanism, *(override.mechanism for override in privacy.override)]
    protections = {spec.resolve().protection for spec in specs if spec is not None}
    settings: set[Setting] = {setting for setting in _SETTINGS if setting in protections}
    if privacy.secure_aggregation:
        settings.add("secure aggregation")
    return settings

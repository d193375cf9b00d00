"""Validation and adaptation of distillation methods for secure aggregation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from fedkd.aggregation.config import AggregationConfig
from fedkd.errors import ScenarioError
from fedkd.federation.privacy.config import PrivacyConfig, get_mechanism, uses_prototypes
from fedkd.federation.privacy.secure_aggregation.fixed_point import SumWeighting
from fedkd.federation.privacy.secure_aggregation.terms import MIN_CLIENTS, plan_tolerance
from fedkd.methods.base import Method

_Value = TypeVar("_Value", bound=str | float)


@dataclass(frozen=True)
class SecureAggregationPlan:
    """Preprocessing that each client applies to its predictions before masking them.

    Attributes:
        policy: The tolerance for collusion and dropout.
        weighting: The clients' weights and prior correction.
    """

    policy: PrivacyConfig = field(compare=False)
    weighting: SumWeighting


def plan_secure_aggregation(
    methods: Sequence[Method],
    config: AggregationConfig,
    privacy: PrivacyConfig | None,
    num_clients: int,
    *,
    server_teacher: bool = False,
) -> SecureAggregationPlan | None:
    """Plan one secure aggregation for all methods, or return None if it is disabled.

    With instance weights or ``prior_strength = "tuned"``, the server corrects the sum's prior.

    Raises:
        ScenarioError: If the settings would require or reveal individual clients' predictions.
    """
    if privacy is None or not privacy.secure_aggregation:
        return None
    _check_num_clients(privacy, num_clients)
    if uses_prototypes(privacy):  # No predictions are aggregated, so every method works.
        return None
    scheme = methods[0].weights
    for index, method in enumerate(methods):
        if method.requirements.predictions != "mean" or method.requirements.follow_ups:
            raise ScenarioError(
                f"The method {method.key!r} needs each teacher's outputs, which $key hides.",
                key="privacy.secure_aggregation",
                value=True,
                hint="Use knot, kd, cross-entropy or ds-fl with their default settings, or "
                "disable secure aggregation.",
            )
        if not method.normalize_weights:
            key = f"method.{index}.normalize_weights"
            raise ScenarioError("$key must be true with secure aggregation.", key=key, value=False)
    for index, method in enumerate(methods):
        if method.weights != scheme:
            raise ScenarioError(
                "$key is $value, but secure aggregation requires the same weights for all methods, "
                "because differently weighted sums can reveal individual predictions.",
                key=f"method.{index}.weights",
                value=method.weights,
                hint=f"Set `weights = {scheme!r}` for every method.",
            )
    tables = [config.for_method(method.aggregation) for method in methods]
    source = _common_value("instance_weights", {table.instance_weights for table in tables})
    strength = 0.0
    if source != "open-set" or not (privacy.override or privacy.permits_instance_weights):
        strength = _common_value("prior_strength", set(map(_client_strength, tables)))
    if (strength or scheme == "bias") and get_mechanism(privacy).spends_per_release:
        raise ScenarioError(
            "$key cannot be $value with secure aggregation of noisy predictions, because the "
            "privacy mechanism does not protect a teacher's mean prediction.",
            key="aggregation.prior_strength" if strength else "method.0.weights",
            value=strength or scheme,
            hint="Set it to 'tuned'." if strength else "Set it to 'norm'.",
        )
    cap = _common_value("max_client_weight", {table.max_client_weight for table in tables})
    cap = max(cap, 1 / (num_clients + server_teacher))  # A lower cap means equal weights.
    return SecureAggregationPlan(privacy, SumWeighting(scheme, strength, cap))


def _common_value(key: str, values: set[_Value]) -> _Value:
    if len(values) > 1:
        message = "$key must be the same for all methods with secure aggregation, but it is $value."
        raise ScenarioError(message, key=f"aggregation.{key}", value=sorted(values))
    return values.pop()


def _check_num_clients(privacy: PrivacyConfig, num_clients: int) -> None:
    if num_clients < MIN_CLIENTS:
        raise ScenarioError(
            f"$key is $value, but secure aggregation requires at least {MIN_CLIENTS} clients. "
            "With two, each could recover the other's predictions from the sum.",
            key="clients.count",
            value=num_clients,
        )
    if (minimum := plan_tolerance(privacy, num_clients).min_survivors) > num_clients:
        key = "min_clients" if minimum == privacy.min_clients else "max_colluding"
        message = f"$key is $value, which needs more than {num_clients} clients. Lower it."
        raise ScenarioError(message, key=f"privacy.{key}", value=getattr(privacy, key))


def _client_strength(aggregation: AggregationConfig) -> float:
    strength = aggregation.prior_strength
    return 0.0 if aggregation.prior_correction == "none" or strength == "tuned" else float(strength)


def adapt_to_secure_aggregation(
    methods: Sequence[Method], config: AggregationConfig, plan: SecureAggregationPlan
) -> tuple[Method, ...]:
    """Copy the methods, disabling the weighting and prior correction already done by clients."""
    update = {"prior_correction": "none"} if plan.weighting.prior_strength else {}
    adapted = []
    for method in methods:
        table = config.for_method(method.aggregation).model_copy(update=update)
        settings = {"weights": "uniform", "display_name": method.key, "aggregation": table}
        adapted.append(method.model_copy(update=settings))
    return tuple(adapted)

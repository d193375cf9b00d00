"""Which methods need only the weighted mean of the teachers, so that a secure aggregation serves them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from fedkd.aggregation.weights import WeightingScheme
from fedkd.errors import ScenarioError, expected
from fedkd.methods.base import Method
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.privacy.secure_aggregation.masking import MIN_CLIENTS
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.privacy import PrivacyConfig


@dataclass(frozen=True)
class SecureAggregationPlan:
    """What each client does to its own answers before they are masked.

    Attributes:
        weights: how it weighs them.
        prior_strength: how much of its teacher's prior it takes out, from 0 to 1.
    """

    weights: WeightingScheme
    prior_strength: float = 0.0


def plan_secure_aggregation(
    methods: Sequence[Method],
    targets: AggregationConfig,
    privacy: PrivacyConfig | None,
    num_clients: int,
) -> SecureAggregationPlan | None:
    """Return the one secure aggregation that serves all methods; None where single answers are seen.

    Args:
        methods: those of the scenario.
        targets: its ``[aggregation]``. A strength that is to be tuned is left to the server, which can
            tune it on the sum alone.
        privacy: its ``[privacy]``.
        num_clients: how many there are.
    Raises:
        ScenarioError: a combination that would need, or give away, the answers of single clients.
    """
    if privacy is None or not privacy.secure_aggregation:
        return None
    for number, method in enumerate(methods):
        reason = method.secure_aggregation_conflict
        if reason is not None:
            raise ScenarioError(
                expected(
                    "privacy.secure_aggregation",
                    True,
                    f"suit {method.key!r}: {reason}",
                    "knot with objective = 'mixture', cross-entropy, sharpened-average, "
                    "kd with class_targets = 'mean', or secure_aggregation = false",
                )
            )
        if not method.normalize_weights:
            raise ScenarioError(
                expected(
                    f"method.{number}.normalize_weights",
                    False,
                    f"be true for {method.key!r} with secure_aggregation",
                    "normalize_weights = true",
                )
            )
    schemes = [method.weights for method in methods]
    other = next((n for n, scheme in enumerate(schemes) if scheme != schemes[0]), None)
    if other is not None:
        raise ScenarioError(
            expected(
                f"method.{other}.weights",
                schemes[other],
                f"be {schemes[0]!r}, as before, with secure_aggregation: several sums over the same "
                "answers can be solved for single ones",
                f"weights = {schemes[0]!r} everywhere",
            )
        )
    if num_clients < MIN_CLIENTS:
        raise ScenarioError(
            expected(
                "clients.count",
                num_clients,
                f"be at least {MIN_CLIENTS} with secure_aggregation, for of two each knows the other",
                "more clients",
            )
        )
    if schemes[0] == "bias" and get_mechanism(privacy).spends_per_release:
        raise ScenarioError(
            expected(
                "method.0.weights",
                "bias",
                "be others where every answer is noised, for no noise covers "
                "the bias vector in a secure aggregation",
                "weights = 'norm'",
            )
        )
    strengths = {_client_strength(targets.for_method(m.aggregation)) for m in methods}
    if len(strengths) > 1:
        raise ScenarioError(
            expected(
                "aggregation.prior_strength",
                sorted(strengths),
                "be alike for all methods with secure_aggregation, for clients correct their answers once",
                "no targets under [[method]], or prior_strength = 'tuned'",
            )
        )
    plan = SecureAggregationPlan(schemes[0], strengths.pop())
    if plan.prior_strength and get_mechanism(privacy).spends_per_release:
        raise ScenarioError(
            expected(
                "aggregation.prior_strength",
                plan.prior_strength,
                "be 'tuned' where every answer is noised: no noise covers a client's mean",
                "prior_strength = 'tuned'",
            )
        )
    return plan


def _client_strength(aggregation: AggregationConfig) -> float:
    strength = aggregation.prior_strength
    return 0.0 if aggregation.prior_correction == "none" or strength == "tuned" else float(strength)


def adapt_to_secure_aggregation(
    methods: Sequence[Method], targets: AggregationConfig, plan: SecureAggregationPlan
) -> tuple[Method, ...]:
    """Return the methods as they read a sum, in which the clients' weights and corrections are."""
    done = {"prior_correction": "none"} if plan.prior_strength else {}
    return tuple(
        method.model_copy(
            update={
                "weights": "uniform",
                "display_name": method.key,
                "aggregation": targets.for_method(method.aggregation).model_copy(update=done),
            }
        )
        for method in methods
    )

"""Which methods need only the weighted mean of the teachers, so that a secure sum serves them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from fedkd.aggregation.weights import Scheme
from fedkd.errors import ScenarioError, expected
from fedkd.methods.base import Method
from fedkd.privacy.mechanisms import mechanism_of
from fedkd.privacy.secure_sum.masking import FEWEST_PARTIES
from fedkd.scenario.privacy import Privacy
from fedkd.scenario.targets import Combination


@dataclass(frozen=True)
class SumPlan:
    """What each party does to its own answers before they are masked.

    Attributes:
        weights: how it weighs them.
        prior_strength: how much of its teacher's prior it takes out, from 0 to 1.
    """

    weights: Scheme
    prior_strength: float = 0.0


def plan_secure_sum(
    methods: Sequence[Method], targets: Combination, privacy: Privacy | None, parties: int
) -> SumPlan | None:
    """Return the one secure sum that serves all methods; None where single answers are seen.

    Args:
        methods: those of the scenario.
        targets: its ``[targets]``. A strength that is to be tuned is left to the server, which can
            tune it on the sum alone.
        privacy: its ``[privacy]``.
        parties: how many there are.
    Raises:
        ScenarioError: a combination that would need, or give away, the answers of single parties.
    """
    if privacy is None or not privacy.secure_sum:
        return None
    for number, method in enumerate(methods):
        reason = method.secure_sum_obstacle
        if reason is not None:
            raise ScenarioError(
                expected(
                    "privacy.secure_sum",
                    True,
                    f"suit {method.key!r}: {reason}",
                    "knot with objective = 'mixture', cross-entropy, sharpened-average, "
                    "kd with class_targets = 'mean', or secure_sum = false",
                )
            )
        if not method.normalise_weights:
            raise ScenarioError(
                expected(
                    f"method.{number}.normalise_weights",
                    False,
                    f"be true for {method.key!r} with secure_sum",
                    "normalise_weights = true",
                )
            )
    schemes = [method.weights for method in methods]
    other = next((n for n, scheme in enumerate(schemes) if scheme != schemes[0]), None)
    if other is not None:
        raise ScenarioError(
            expected(
                f"method.{other}.weights",
                schemes[other],
                f"be {schemes[0]!r}, as before, with secure_sum: several sums over the same "
                "answers can be solved for single ones",
                f"weights = {schemes[0]!r} everywhere",
            )
        )
    if parties < FEWEST_PARTIES:
        raise ScenarioError(
            expected(
                "parties.count",
                parties,
                f"be at least {FEWEST_PARTIES} with secure_sum, for of two each knows the other",
                "more parties",
            )
        )
    if schemes[0] == "bias" and mechanism_of(privacy).per_release:
        raise ScenarioError(
            expected(
                "method.0.weights",
                "bias",
                "be others where every answer is noised, for no noise covers "
                "the bias vector in a secure sum",
                "weights = 'norm'",
            )
        )
    strengths = {_party_strength(targets.for_method(m.combination)) for m in methods}
    if len(strengths) > 1:
        raise ScenarioError(
            expected(
                "targets.prior_strength",
                sorted(strengths),
                "be alike for all methods with secure_sum, for parties correct their answers once",
                "no targets under [[method]], or prior_strength = 'tuned'",
            )
        )
    plan = SumPlan(schemes[0], strengths.pop())
    if plan.prior_strength and mechanism_of(privacy).per_release:
        raise ScenarioError(
            expected(
                "targets.prior_strength",
                plan.prior_strength,
                "be 'tuned' where every answer is noised: no noise covers a party's mean",
                "prior_strength = 'tuned'",
            )
        )
    return plan


def _party_strength(combination: Combination) -> float:
    strength = combination.prior_strength
    return 0.0 if combination.prior == "none" or strength == "tuned" else float(strength)


def after_secure_sum(
    methods: Sequence[Method], targets: Combination, plan: SumPlan
) -> tuple[Method, ...]:
    """Return the methods as they read a sum, in which the parties' weights and corrections are."""
    done = {"prior": "none"} if plan.prior_strength else {}
    return tuple(
        method.model_copy(
            update={
                "weights": "uniform",
                "label": method.key,
                "combination": targets.for_method(method.combination).model_copy(update=done),
            }
        )
        for method in methods
    )

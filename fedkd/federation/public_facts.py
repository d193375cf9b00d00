"""The public facts from which a generator is planned, in a run and in its forecast.

A *generator* draws a synthetic transfer set, and is fitted to the sum of the clients' statistics.
These statistics must be planned before any are sent, from what is public: the schema, the declared
sizes and the noise level. ``fedkd check`` uses the same functions to forecast a run.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedkd._utils.arrays import Float32Array
from fedkd.data.samples import format_truncated
from fedkd.data.types import to_inputs
from fedkd.data.types.base import Inputs
from fedkd.errors import Notice, PolicyError
from fedkd.federation.plan import BasePlan, Plan
from fedkd.federation.privacy.budget_split import BudgetSplit
from fedkd.federation.privacy.config import PrivacyConfig, get_mechanism
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.policy import calibrate_policy
from fedkd.federation.privacy.secure_aggregation.shared_noise import num_sharing
from fedkd.federation.privacy.secure_aggregation.terms import plan_tolerance
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.releases.public_features import frozen_features
from fedkd.federation.schedule import Schedule
from fedkd.generators import SENSITIVITY, PublicFacts
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.generators.tables.kind import MAX_CENTER_NOISE, TableKind
from fedkd.models.spec import ModelSpec

# Even without DP noise, a long run overfits a few hundred samples. So the signal-to-noise ratio is
# at most the number of samples divided by this. On the Heart data at ε = 8, ten rounds gave a
# lower AUROC than five.
SAMPLING_NOISE = 10.0


class Census(NamedTuple):
    """The number, total size and total noise of the clients that will send statistics.

    Attributes:
        num_clients: The number of clients.
        num_samples: The total training set size that they declare.
        noise_multiplier: DP noise in their sum, relative to the sensitivity, or 0.
    """

    num_clients: int
    num_samples: int
    noise_multiplier: float


def take_census(privacy: PrivacyConfig, sizes: Sequence[int], noise_multiplier: float) -> Census:
    """Add up the clients' sizes and noise.

    Args:
        privacy: The run's privacy settings.
        sizes: Public training set size of each client.
        noise_multiplier: The noise that each client's budget requires, or 0.

    Raises:
        PolicyError: If the total could overflow under secure aggregation.

    Example:
        >>> take_census(PrivacyConfig(), [10, 20, 30, 40], 1.5)
        Census(num_clients=4, num_samples=100, noise_multiplier=3.0)
    """
    noise = noise_multiplier * len(sizes) ** 0.5
    if privacy.secure_aggregation:
        num_honest = plan_tolerance(privacy, len(sizes)).num_honest
        num_units = len(sizes) if privacy.protected_unit == "client" else sum(sizes)
        share = NoiseShare(noise_multiplier, SENSITIVITY, num_honest)
        share.check_range(num_units * SENSITIVITY, len(sizes))
        noise /= num_honest**0.5
    return Census(len(sizes), sum(sizes), float(noise))


def signal_to_noise(plan: BasePlan, sizes: Mapping[str, int], num_classes: int) -> float | None:
    """Return ``Facts.signal_to_noise``, from which private votes derive their number of rounds.

    It has two significant digits, so that all machines agree on it.

    Args:
        plan: Its budgets count, and not any smaller ones that deployed clients have left.
        sizes: The declared training set size of each client, by name.
        num_classes: The number of classes.
    """
    if not (isinstance(plan, Plan) and plan.shares_budget):
        return 0.0
    policies = Counter(plan.privacy.for_client(index, name) for index, name in enumerate(sizes))
    variance = 0.0
    for policy, count in policies.items():
        mechanism = get_mechanism(calibrate_policy(policy, plan.num_budget_parts, num_classes))
        variance += count * mechanism.scale**2 if mechanism.unit else 0
    if not (variance and any(sizes.values())):
        return None
    census = take_census(plan.privacy, list(sizes.values()), math.sqrt(variance / len(sizes)))
    noise = max(num_classes * census.noise_multiplier, SAMPLING_NOISE)
    return float(f"{census.num_samples / noise:.2g}")


def choose_split(plan: Plan, schedule: Schedule, declining: Collection[str]) -> BudgetSplit:
    """Let the rounds share the statistics' privacy budget, unless a client declines them.

    Args:
        plan: A plan that ``shares_budget``.
        schedule: Its steps.
        declining: The clients that do not accept those steps.

    Raises:
        PolicyError: If a client declines, and a method cannot learn from the statistics alone.
    """
    if names := sorted(declining):
        if unserved := [method.key for method in plan.methods if method.requirements.follow_ups]:
            raise PolicyError(
                f"The method {unserved[0]!r} needs rounds, but $value decline them. See $key.",
                key="privacy.allow",
                value=names,
                hint="Use another method, or let those clients allow the rounds. After editing "
                "policy.toml, an operator must approve the job again.",
            )
        return BudgetSplit(reason=f"{format_truncated(names)} decline the rounds", declining=names)
    num_rounds = len({step.round for step in schedule})
    return BudgetSplit(num_rounds, "no client declines the rounds", schedule.statistics_share)


def check_statistics_noise(
    plan: Plan,
    public: Inputs,
    num_classes: int,
    sizes: Mapping[str, int],
    *,
    can_share: bool,
    num_people: float | None = None,
) -> Notice | None:
    """Return the reason not to use a table's statistics without DP, if they are mostly noise.

    The queries then come from the schema. Only anchored rounds can do without the statistics, since
    they learn as well from a student that knows nothing.

    Args:
        plan: A plan with a generator.
        public: The public samples, of which only the schema counts.
        num_classes: Number of classes.
        sizes: The public training set size of each client that would send statistics.
        can_share: Whether all of them would agree to share the noise of a masked sum.
        num_people: The noisy count in the statistics, once they have arrived. The noise hides whole
            people, and the public sizes do not tell whether each has one row or hundreds.
    """
    is_optional = plan.generator is TableKind and plan.algorithm.validates_student
    is_read = any(TableKind.statistic in method.requirements.statistics for method in plan.methods)
    # The server's own statistics have little noise, and may describe classes that no client has.
    if not (is_optional and plan.sampling) or is_read or plan.has_server_site:
        return None
    schema = Template.of(public).schema
    assert schema is not None, "tables have a schema"
    is_shared = can_share and plan.privacy.secure_aggregation
    count = num_sharing(plan_tolerance(plan.privacy, len(sizes)), len(sizes)) if is_shared else 1
    positive = {name: max(size, 1) for name, size in sizes.items()}
    error = COUNT_NOISE * math.sqrt(num_classes * len(sizes))
    max_people = math.inf if num_people is None else num_people + 3 * error
    noise = TableKind(num_classes, schema, moments=0).center_noise(positive, count, max_people)
    if noise <= MAX_CENTER_NOISE:
        return None
    if num_people is not None:
        text = (
            f"The {sum(sizes.values()):,} rows belong to so few people that their statistics are "
            "mostly noise, so the queries are drawn from the schema. Public rows in "
            "`data.transfer.source` may give a better student."
        )
        return Notice(text, code="statistics_ignored", noise=noise)
    text = (
        f"With {len(schema.model_columns):,} columns and {sum(sizes.values()):,} rows at "
        f"{len(sizes)} sites, the columns' statistics would be mostly noise. No site is asked "
        "for them, and the queries are drawn from the schema."
    )
    return Notice(text, code="statistics_skipped", noise=noise)


def public_facts(
    plan: Plan,
    public: Inputs,
    num_classes: int,
    census: Census,
    *,
    vocabulary: Sequence[str] = (),
    cache_dir: Path | None = None,
    is_forecast: bool = False,
) -> PublicFacts:
    """Gather what the plan's generator may depend on.

    Args:
        plan: A plan with a generator.
        public: The public samples. Of a synthetic transfer set, only their type and schema count.
        num_classes: Number of classes.
        census: The clients' sizes and noise.
        vocabulary: The clients' words, if the generator needs them.
        cache_dir: Directory for cached features, or None to disable caching.
        is_forecast: Whether only sizes matter, so that one sample's features are enough.
    """
    assert plan.generator is not None
    template = Template.of(public)
    features = None
    if plan.generator.reads_features:
        samples = template.placeholders(1) if plan.sampling else public
        samples = samples[:1] if is_forecast else samples
        features = generator_features(plan, public, samples, cache_dir)
    is_client_level = plan.privacy.protected_unit == "client"
    return PublicFacts(
        num_classes,
        census.num_samples,
        census.noise_multiplier,
        template.schema,
        vocabulary,
        features,
        num_protected_clients=census.num_clients if is_client_level else None,
    )


def generator_features(
    plan: Plan, public: Inputs, samples: Sequence[Any], cache_dir: Path | None = None
) -> Float32Array:
    """Return the frozen features that a generator reads, shape (num_samples, dim).

    Args:
        plan: Selects the model: its student if the transfer set is synthetic, or else its teacher.
        public: The public samples, on which the teacher's preprocessing is fitted.
        samples: The samples to compute features of.
        cache_dir: Directory for cached features, or None to disable caching.

    Raises:
        ModelError: If the model has no frozen features, or too many.
    """
    inputs = to_inputs(samples)
    fitted_on = inputs[:0] if plan.sampling else public
    return frozen_features(feature_model(plan), fitted_on, inputs, cache_dir)


def feature_model(plan: Plan) -> ModelSpec:
    """Return the model whose frozen features the statistics and the votes describe."""
    return plan.student if plan.sampling else plan.teacher.for_client(-1, "")

"""The public facts from which a generator is planned, in a run and in its forecast."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedkd._utils.arrays import Float32Array
from fedkd.data.types import to_inputs
from fedkd.data.types.base import Inputs
from fedkd.federation.plan import Plan
from fedkd.federation.privacy.budget_split import (
    MIN_VALIDATION_SNR,
    BudgetSplit,
    gradient_snr,
    validation_snr,
)
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.public_features import NUM_LATENT_FEATURES, frozen_features
from fedkd.federation.privacy.secure_aggregation.terms import plan_tolerance
from fedkd.federation.protocol.sampling import Template
from fedkd.generators import SENSITIVITY, PublicFacts
from fedkd.models import parse_model

_MIN_NOISE = 1e-9


class Census(NamedTuple):
    """The clients that will send statistics.

    Attributes:
        num_clients: How many they are.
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


def choose_split(
    plan: Plan,
    public: Inputs,
    num_classes: int,
    sizes: Sequence[int],
    noise_multiplier: float,
    *,
    declining: Collection[str] = (),
    cache_dir: Path | None = None,
) -> BudgetSplit:
    """Decide whether teachers share the statistics' privacy budget, from public facts alone.

    Args:
        plan: The run's plan. Without ``private_rounds``, there is nothing to decide.
        public: Samples of the transfer set's type and schema.
        num_classes: Number of classes.
        sizes: The declared size of each client.
        noise_multiplier: The noise that the clients' budget requires of the statistics alone.
        declining: The clients that do not accept teachers.
        cache_dir: Directory for cached features, or None to disable caching.

    Raises:
        PolicyError: If the scenario asks for teachers, but a client declines.
    """
    if plan.private_rounds is None:
        return BudgetSplit()
    dim = parse_model(plan.student, "student").feature_dim
    if dim is None and plan.student.model == "bow":
        dim = NUM_LATENT_FEATURES
    elif dim is None:
        dim = generator_features(
            plan, public, Template.of(public).placeholders(1), cache_dir
        ).shape[1]
    noise = max(noise_multiplier, _MIN_NOISE)  # Clients report it, and may be wrong.
    total_noise = take_census(plan.privacy, sizes, noise).noise_multiplier
    return BudgetSplit.choose(
        plan.private_rounds.count,
        gradient_snr(sizes, noise, (dim + 1) * num_classes),
        is_required=plan.requires_teachers,
        can_validate=validation_snr(sum(sizes), total_noise, num_classes) >= MIN_VALIDATION_SNR,
        declining=declining,
    )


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
        plan: Synthetic embeddings are those of its student, and class sums those of its teacher.
        public: The public samples, on which the teacher's preprocessing is fitted.
        samples: The samples to compute features of.
        cache_dir: Directory for cached features, or None to disable caching.

    Raises:
        ModelError: If the model has no frozen features, or too many.
    """
    inputs = to_inputs(samples)
    if plan.sampling:
        return frozen_features(plan.student, inputs[:0], inputs, cache_dir)
    return frozen_features(plan.teacher.for_client(-1, ""), public, inputs, cache_dir)

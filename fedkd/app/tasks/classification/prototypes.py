"""Checks and forecasts for class prototypes and other statistics."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.communication import release_bytes
from fedkd.data.federation import Federation
from fedkd.federation.privacy.config import (
    CLASS_SUMS,
    PrivacyConfig,
    get_mechanism,
)
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.policy import calibrate_policy
from fedkd.federation.privacy.public_features import frozen_features
from fedkd.federation.privacy.secure_aggregation.terms import plan_tolerance
from fedkd.federation.releases.statistic import Query
from fedkd.generators.prototypes import SENSITIVITY, projection_dim, signal_to_noise


def expected_snr(
    scenario: Scenario,
    sizes: Collection[int],
    num_classes: int,
    noise_multiplier: float | None = None,
) -> float:
    """Forecast the signal-to-noise ratio of the total class sums. It is infinite without noise.

    Args:
        scenario: The scenario, which must release class sums.
        sizes: Public training set size of each client.
        num_classes: Number of classes.
        noise_multiplier: The noise that the clients report. Defaults to the scenario's.

    Raises:
        PolicyError: If the total could overflow under secure aggregation.
    """
    privacy = scenario.privacy
    assert privacy is not None
    if noise_multiplier is None:
        num_seeds = len(scenario.seeds) if scenario.run.backend == "remote" else 1
        num_releases = num_seeds * len(privacy.released_statistics)
        mechanism = get_mechanism(calibrate_policy(privacy, num_releases, num_classes))
        noise_multiplier = mechanism.scale if mechanism.unit else 0.0
    noise = noise_multiplier * len(sizes) ** 0.5
    num_clients = len(sizes) if get_mechanism(privacy).unit == "client" else None
    if privacy.secure_aggregation:
        num_honest = plan_tolerance(privacy, len(sizes)).num_honest
        share = NoiseShare(noise_multiplier, SENSITIVITY, num_honest)
        share.check_range((num_clients or sum(sizes)) * SENSITIVITY, len(sizes))
        noise /= num_honest**0.5
    return signal_to_noise(sum(sizes), num_classes, noise, num_clients)


def statistic_bytes(scenario: Scenario, data: Federation) -> int:
    """Return the size of one client's upload of all statistics."""
    privacy = scenario.privacy or PrivacyConfig()
    num_classes = len(data.class_names)
    public = data.transfer.inputs
    total = 0
    for name, statistic in privacy.released_statistics.items():
        if name == CLASS_SUMS:  # Its shape depends on a projection that is not fitted yet.
            sizes = [len(client.train) for client in data.clients]
            dim = projection_dim(expected_snr(scenario, sizes, num_classes))
            num_values = num_classes * (1 + min(dim, count_features(scenario, public)))
        else:
            num_values = statistic.num_values(Query(num_classes, public))
        dtype = np.uint32 if privacy.secure_aggregation else np.int64
        total += release_bytes({name: np.zeros(num_values, dtype)})
    return total


def count_features(scenario: Scenario, public: Sequence[Any]) -> int:
    """Return the teacher model's number of frozen features, or raise :class:`ModelError`."""
    return len(frozen_features(scenario.teacher.for_client(-1, ""), public, public[:1])[0])

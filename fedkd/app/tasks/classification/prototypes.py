"""Checks and forecasts for class prototypes and other statistics."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.communication import release_bytes
from fedkd.app.tasks.classification.privacy_units import public_sizes
from fedkd.app.tasks.classification.synthetic import forecast_generator, total_noise
from fedkd.data.federation import Federation
from fedkd.federation.privacy.config import (
    CLASS_SUMS,
    PrivacyConfig,
)
from fedkd.federation.privacy.public_features import frozen_features
from fedkd.federation.protocol.sampling import Template
from fedkd.federation.releases.statistic import Query
from fedkd.generators.prototypes import projection_dim, signal_to_noise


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
    noise = total_noise(scenario, sizes, num_classes, noise_multiplier)
    is_client_level = (scenario.privacy or PrivacyConfig()).protected_unit == "client"
    num_clients = len(sizes) if is_client_level else None
    return signal_to_noise(sum(sizes), num_classes, noise, num_clients)


def statistic_bytes(scenario: Scenario, data: Federation) -> int:
    """Return the size of one client's upload of all statistics."""
    privacy = scenario.privacy or PrivacyConfig()
    num_classes = len(data.class_names)
    public = data.transfer.inputs
    queries: dict[str, Query] = {}
    default = Query(num_classes, public)
    if privacy.generator_statistic:
        _, queries = forecast_generator(scenario, data)
        default = Template.of(public).query(num_classes)
    total = 0
    for name, statistic in privacy.released_statistics.items():
        if name == CLASS_SUMS:  # Its shape depends on a projection that is not fitted yet.
            sizes = public_sizes(scenario, data)
            dim = projection_dim(expected_snr(scenario, sizes, num_classes))
            num_values = num_classes * (1 + min(dim, count_features(scenario, public)))
        else:
            num_values = statistic.num_values(queries.get(name, default))
        dtype = np.uint32 if privacy.secure_aggregation else np.int64
        total += release_bytes({name: np.zeros(num_values, dtype)})
    return total


def count_features(scenario: Scenario, public: Sequence[Any]) -> int:
    """Return the teacher model's number of frozen features, or raise :class:`ModelError`."""
    return len(frozen_features(scenario.teacher.for_client(-1, ""), public, public[:1])[0])

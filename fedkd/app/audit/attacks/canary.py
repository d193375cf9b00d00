"""A worst-case audit of class prototypes, by an attacker who knows all data but one canary."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.fixed_point import scale_to_norm
from fedkd.app.audit.attacks.scoring import AttackResult, evaluate_attack
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.privacy.mechanisms.gaussian import Gaussian
from fedkd.generators import SENSITIVITY
from fedkd.generators.prototypes import ClassSumKind, Projection

NUM_TRIALS = 20_000
CANARY_NOTE = (
    "The canary audit repeats the mechanism on synthetic data, with and without an extreme record "
    "or client, at the noise level in the ledger. Clients with equal settings share one row."
)


def audit_class_sums(
    entries: Iterable[Mapping[str, Any]], seed: int, num_seeds: int = 1
) -> dict[str, dict[str, AttackResult]]:
    """Audit each distinct setting in a ledger; return the results by client and attack."""
    settings = {}
    for entry in (entry for entry in entries if entry["unit"]):
        parameters = entry["parameters"]
        noise = entry["event"]["noise"] if entry["event"] else parameters["noise_multiplier"]
        setting = (entry["mechanism"], noise, parameters.get("num_honest", 1), entry["delta"])
        settings[setting] = entry["client"]
    results = {}
    count = num_seeds * len(settings)
    for (name, noise, num_honest, delta), client in settings.items():
        mechanism = MECHANISMS.parse({"name": name, "noise_multiplier": noise}, "")
        assert isinstance(mechanism, Gaussian)
        scores = canary_scores(mechanism, num_honest, NoiseKey(seed, "canary"))
        result = evaluate_attack(*scores, delta=delta, seed=seed, num_attacks=count)
        results[client] = {"canary": result}
    return results


def canary_scores(mechanism: Gaussian, num_honest: int, key: NoiseKey) -> Float64Array:
    """Return likelihood ratio scores with and without the canary, shape (2, NUM_TRIALS).

    The attacker chose the projection, and has subtracted all but ``num_honest`` shares of noise.
    """
    client_level = mechanism.unit == "client"
    hostile = Projection(np.zeros(1), np.array([[1e9]]))
    features = np.ones((100 if client_level else 1, 1))
    labels = np.zeros(len(features), np.int64)
    (canary,) = ClassSumKind(1, 1).compute(hostile.directions(features), labels, None)["sums"]
    if client_level:
        canary = scale_to_norm(canary, SENSITIVITY)
    share = NoiseShare(mechanism.scale, SENSITIVITY, num_honest)
    totals = np.repeat([[canary], [0 * canary]], NUM_TRIALS, axis=1)
    for client in range(num_honest):
        totals = share.add_to(totals, key.stream(str(client), "audit"))
    return np.asarray(totals @ canary / (canary @ canary)).round(2)  # fewer thresholds to try

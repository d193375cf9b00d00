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
        setting = (entry["unit"], noise, parameters.get("num_honest", 1), entry["delta"])
        settings[setting] = entry["client"]
    results = {}
    count = num_seeds * len(settings)
    for (unit, noise, num_honest, delta), client in settings.items():
        share = NoiseShare(noise, SENSITIVITY, num_honest)
        scores = canary_scores(share, NoiseKey(seed, "canary"), client_level=unit == "client")
        result = evaluate_attack(*scores, delta=delta, seed=seed, num_attacks=count)
        results[client] = {"canary": result}
    return results


def canary_scores(share: NoiseShare, key: NoiseKey, *, client_level: bool) -> Float64Array:
    """Return likelihood ratio scores with and without the canary, shape (2, NUM_TRIALS).

    The attacker chose the projection, and has subtracted all but ``num_honest`` shares of noise.
    """
    hostile = Projection(np.zeros(1), np.array([[1e9]]))
    features = np.ones((100 if client_level else 1, 1))
    labels = np.zeros(len(features), np.int64)
    (canary,) = ClassSumKind(1, 1).compute(hostile.directions(features), labels, None)["sums"]
    if client_level:
        canary = scale_to_norm(canary, SENSITIVITY)
    totals = np.repeat([[canary], [0 * canary]], NUM_TRIALS, axis=1)
    for client in range(share.num_honest):
        totals = share.add_to(totals, key.stream(str(client), "audit"))
    return np.asarray(totals @ canary / (canary @ canary)).round(2)  # fewer thresholds to try

"""A worst-case audit of the Gaussian mechanism, by an attacker who knows all but one canary."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.fixed_point import scale_to_norm
from fedkd.attacks.scoring import AttackResult, evaluate_attack
from fedkd.data.samples import Samples
from fedkd.data.types.table import TableRows
from fedkd.federation.facts import Facts
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.records import Records
from fedkd.federation.releases.steps import VoteSums
from fedkd.generators import SENSITIVITY
from fedkd.generators.prototypes import ClassSumKind, Projection
from fedkd.votes import VOTES
from fedkd.votes.descent import RESIDUAL_NORM
from fedkd.votes.exact_sums import BLOCK_SIZE

NUM_TRIALS = 20_000
CANARY_NOTE = (
    "The canary audit repeats the mechanism on synthetic data, with and without an extreme record "
    "or client, at the noise levels in the ledger. It adds up the evidence of all releases, "
    "including any rounds. Clients with equal settings share one row."
)


def audit_canaries(
    entries: Iterable[Mapping[str, Any]], seed: int, num_seeds: int = 1
) -> dict[str, dict[str, AttackResult]]:
    """Audit each distinct setting in a ledger; return the results by client and attack.

    The attacker adds up the evidence of a client's statistics and votes.
    """
    releases = defaultdict(list)
    guarantees = {}
    for entry in entries:
        if entry["unit"]:
            # A statistic that is replayed from an earlier job has no event.
            event = entry["event"] or {"noise": entry["parameters"]["noise_multiplier"]}
            share = NoiseShare(event["noise"], SENSITIVITY, event.get("num_honest", 1))
            releases[entry["client"]].append((entry["kind"], share))
            guarantees[entry["client"]] = entry["unit"], entry["delta"]
    settings = {(*guarantees[client], tuple(own)): client for client, own in releases.items()}
    scores = {
        (client, delta): _combined_scores(own, seed, client_level=unit == "client")
        for (unit, delta, own), client in settings.items()
    }
    count = num_seeds * sum(map(len, scores.values()))
    results = {}
    for (client, delta), attacks in scores.items():
        found = (evaluate_attack(*s, delta=delta, seed=seed, num_attacks=count) for s in attacks)
        results[client] = {"canary": max(found, key=lambda result: result.epsilon_lower_adjusted)}
    return results


def _combined_scores(
    releases: Sequence[tuple[str, NoiseShare]], seed: int, *, client_level: bool
) -> list[Float64Array]:
    """Return the scores from all releases, and from each kind alone, each (2, NUM_TRIALS).

    The first are optimal if the ledger is right. The others expose a kind that lacks its noise.
    """
    parts = []
    for index, (kind, share) in enumerate(releases):
        key = NoiseKey(seed, f"canary {index}")
        if kind == VOTES:
            parts.append(_vote_scores(share, key))
        else:
            parts.append(canary_scores(share, key, client_level=client_level))
    kinds = np.array([kind for kind, _ in releases])
    precisions = np.array([share.noise_multiplier**-2 for _, share in releases])
    weights = [precisions]
    if len(set(kinds)) > 1:
        weights += [precisions * (kinds == kind) for kind in np.unique(kinds)]
    return [np.average(parts, axis=0, weights=row).round(2) for row in weights]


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
    return _sum_scores(canary, share, key)


def _vote_scores(share: NoiseShare, key: NoiseKey) -> Float64Array:
    """Score a record on which the attacker's scores are confidently wrong, as above.

    The canary is the difference of two sums that a client's own code computes. It is the first of
    more than a block of records, so removing it moves all others.
    """
    facts = Facts(num_classes=2, num_queries=1)
    sums = VoteSums({VOTES: (1, 2)}, max_norm=1, residual_norm=RESIDUAL_NORM)
    rows = TableRows.from_columns({"x": np.arange(BLOCK_SIZE + 2.0)}, "canary", None)
    labels = np.arange(1, len(rows) + 1) % 2
    arguments = {"model": {"scores": np.array([[1e9, -1e9]])}}

    def total(start: int) -> Int64Array:
        records = Records(Samples.of(rows[start:], labels[start:]), facts, rows[:1], np.asarray)
        return records.sum_votes(sums, arguments)

    canary = total(0) - total(1)
    return _sum_scores(canary, replace(share, sensitivity=sums.scale * sums.max_norm), key)


def _sum_scores(canary: Int64Array, share: NoiseShare, key: NoiseKey) -> Float64Array:
    totals = np.repeat([[canary], [0 * canary]], NUM_TRIALS, axis=1)
    for client in range(share.num_honest):
        totals = share.add_to(totals, key.stream(str(client), "audit"))
    return np.asarray(totals @ canary / (canary @ canary)).round(2)  # fewer thresholds to try

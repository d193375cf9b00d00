"""Membership inference on every client: which of the challenged rows was its teacher trained on?"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.audit.attacks.membership import confidence_scores, lira_scores
from fedkd.audit.attacks.scoring import AttackResult, evaluate_attack

ClientResults = dict[str, dict[str, AttackResult]]


@dataclass(frozen=True)
class AttackInputs:
    """What an attacker has for the challenge set of one client.

    Attributes:
        num_members: how many rows are members; they come first.
        label: true labels, which the attacker knows, (n,).
        target_probs: what the server sees of this client, (n, labels).
        other_probs: the other clients' answers, (clients − 1, n, labels); empty with a secure aggregation.
        shadow_probs: answers of models distilled from the client's own releases, (models, n, labels).
        pooled: whether its rows enter the figures over all clients.
    """

    num_members: int
    label: Int64Array
    target_probs: Float64Array
    other_probs: Float64Array
    shadow_probs: Float64Array
    pooled: bool = True

    def scores(self) -> Iterator[tuple[str, Float64Array]]:
        """Yield every attack that can be made with its scores (n,), higher for members."""
        yield "confidence", confidence_scores(self.target_probs, self.label)
        if len(self.other_probs):
            yield "cooperative-lira", lira_scores(self.target_probs, self.other_probs, self.label)
        if len(self.shadow_probs):
            yield "distilled-lira", lira_scores(self.target_probs, self.shadow_probs, self.label)


def run_membership_attacks(
    inputs: Mapping[str, AttackInputs],
    *,
    delta: float,
    seed: int,
    claimed: Mapping[str, float] = MappingProxyType({}),
    num_seeds: int = 1,
) -> tuple[ClientResults, dict[str, AttackResult]]:
    """Make every attack on every client.

    Args:
        inputs: by client; one without members and non-members is left out.
        delta: the δ at which epsilon is bounded from below.
        seed: decides which half of the rows sets that bound's threshold.
        claimed: by client, the δ of its own promise, which is taken instead where there is one.
        num_seeds: how many runs are attacked in this way: promises are refuted at 95 % for all of them.

    Returns:
        The results by client and attack, and by attack over the rows of all clients.
    """
    by_client: ClientResults = {}
    pools: dict[str, list[tuple[Float64Array, Float64Array]]] = {}
    made = [
        (client, attack, (scores[: own.num_members], scores[own.num_members :]))
        for client, own in inputs.items()
        if 0 < own.num_members < len(own.label)
        for attack, scores in own.scores()
    ]
    for client, attack, sides in made:
        by_client.setdefault(client, {})[attack] = evaluate_attack(
            *sides,
            delta=claimed.get(client, delta),
            seed=derive_seed(seed, client, 0, attack),
            num_attacks=num_seeds * len(made),
        )
        if inputs[client].pooled:
            pools.setdefault(attack, []).append(sides)
    pooled = {}
    for attack, pool in pools.items():
        members, nonmembers = (np.concatenate(side) for side in zip(*pool, strict=True))
        pooled[attack] = evaluate_attack(members, nonmembers, delta=delta, seed=seed)
    return by_client, pooled

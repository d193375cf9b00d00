"""Run membership inference attacks against every client's teacher."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.app.audit.trials import Scores, pool_scores
from fedkd.attacks.membership import confidence_scores, lira_scores
from fedkd.attacks.scoring import AttackResult, evaluate_attack
from fedkd.federation.privacy.guarantee import Guarantee

ClientResults = dict[str, dict[str, AttackResult]]


@dataclass(frozen=True)
class AttackInputs:
    """Inputs to the membership inference attacks on one client.

    Attributes:
        num_members: Number of members, which precede the non-members.
        label: True labels, shape (num_samples,).
        target_probs: Predictions as seen by the server, shape (num_samples, num_classes).
        other_probs: The other clients' predictions, stacked. Empty under secure aggregation.
        shadow_probs: The shadow models' predictions, shape (num_models, num_samples, num_classes).
        odds: Open-set odds as seen by the server, shape (num_samples,). Constant if there are none.
    """

    num_members: int
    label: Int64Array
    target_probs: Float64Array
    other_probs: Float64Array
    shadow_probs: Float64Array
    odds: Float64Array | None = None

    def scores(self) -> Iterator[tuple[str, Float64Array]]:
        """Yield the name and per-sample membership scores of each applicable attack."""
        yield "confidence", confidence_scores(self.target_probs, self.label)
        if len(self.other_probs):
            yield "cooperative-lira", lira_scores(self.target_probs, self.other_probs, self.label)
        if len(self.shadow_probs):
            yield "distilled-lira", lira_scores(self.target_probs, self.shadow_probs, self.label)
        if self.odds is not None and np.ptp(self.odds):
            yield "open-set", self.odds * self.target_probs[np.arange(len(self.label)), self.label]


def run_membership_attacks(
    inputs: Mapping[str, AttackInputs],
    *,
    delta: float,
    seed: int,
    claimed: Mapping[str, float] = MappingProxyType({}),
    num_seeds: int = 1,
    client_scores: Mapping[str, Scores] = MappingProxyType({}),
) -> tuple[ClientResults, dict[str, AttackResult]]:
    """Run and evaluate all applicable membership inference attacks on each client.

    Args:
        inputs: Attack inputs by client. Clients lacking members or non-members are skipped.
        delta: Default δ for the epsilon lower bounds.
        seed: Seed of the run.
        claimed: The δ of each client's privacy guarantee, which overrides ``delta``.
        num_seeds: Number of runs audited together, for the Bonferroni correction.
        client_scores: The scores of further attacks, by client.

    Returns:
        Results by client and attack, and results by attack pooled over clients.
    """
    by_client: ClientResults = {}
    attacks = [
        (client, attack, (scores[: data.num_members], scores[data.num_members :]))
        for client, data in inputs.items()
        if 0 < data.num_members < len(data.label)
        for attack, scores in data.scores()
    ]
    attacks += [
        (client, *item) for client, scores in client_scores.items() for item in scores.items()
    ]
    for client, attack, sides in attacks:
        by_client.setdefault(client, {})[attack] = evaluate_attack(
            *sides,
            delta=claimed.get(client, delta),
            seed=derive_seed(seed, client, 0, attack),
            num_attacks=num_seeds * len(attacks),
        )
    pools = pool_scores({name: sides} for _, name, sides in attacks)
    pooled = {name: evaluate_attack(*s, delta=delta, seed=seed) for name, s in pools.items()}
    return by_client, pooled


@dataclass(frozen=True)
class EpsilonBounds:
    """Lower and upper bounds on the epsilon that a client has spent.

    Attributes:
        lower: Largest empirical bound, at 95% confidence jointly over all attacks and clients.
        upper: Epsilon reported by the privacy accountant, or None if there is no guarantee.
    """

    lower: float
    upper: float | None

    @property
    def is_violated(self) -> bool:
        """Whether an attack refutes the guarantee, indicating a mechanism or accounting bug."""
        return self.upper is not None and self.lower > self.upper


def compare_epsilons(
    attacks: Mapping[str, Mapping[str, AttackResult]], guarantees: Mapping[str, Guarantee]
) -> dict[str, EpsilonBounds]:
    """Return each client's epsilon bounds from results keyed by client and attack name."""
    return {
        client: EpsilonBounds(
            max(result.epsilon_lower_adjusted for result in results.values()),
            guarantees.get(client, Guarantee()).epsilon,
        )
        for client, results in attacks.items()
    }

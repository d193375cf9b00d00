"""Comparison of empirical epsilon lower bounds with the guarantees in the privacy ledger."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from fedkd.app.audit.attacks.scoring import AttackResult
from fedkd.federation.privacy.guarantee import Guarantee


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

"""What the accountants claimed, as a run's ledger tells it, beside what the attacks show."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from fedkd.audit.attacks.scoring import AttackResult
from fedkd.privacy.guarantee import Guarantee
from fedkd.privacy.mechanisms import MECHANISMS, Mechanism


@dataclass(frozen=True)
class EpsilonBounds:
    """What is known of the epsilon that a client has spent.

    Attributes:
        lower: the largest that an attack shows, at 95 % for all attacks on all clients together.
        upper: what the accountant claims at most; None where nothing is claimed.
    """

    lower: float
    upper: float | None

    @property
    def is_violated(self) -> bool:
        """Whether the attack refutes the claim: a mechanism or an accountant is wrong."""
        return self.upper is not None and self.lower > self.upper


def used_mechanisms(entries: Iterable[Mapping[str, Any]]) -> dict[str, Mechanism]:
    """Return what was done to each client's label probabilities, where it is known here."""
    return {
        str(entry["client"]): MECHANISMS.parse({"name": name, **entry["parameters"]}, "mechanism")
        for entry in entries
        if entry["kind"] == "probabilities" and MECHANISMS.find(name := str(entry["mechanism"]))
    }


def compare_epsilons(
    attacks: Mapping[str, Mapping[str, AttackResult]], guarantees: Mapping[str, Guarantee]
) -> dict[str, EpsilonBounds]:
    """Return both bounds for every client that was attacked; ``attacks`` by client and name."""
    return {
        client: EpsilonBounds(
            max(result.epsilon_lower_adjusted for result in results.values()),
            guarantees.get(client, Guarantee()).epsilon,
        )
        for client, results in attacks.items()
    }

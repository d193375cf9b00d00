"""The scenario's ``[[adversary]]`` tables: clients that answer wrongly on purpose."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import Field, field_validator

from fedkd.errors import ScenarioError, expected, one_of
from fedkd.scenario.base import BaseConfig, ClientKeys

AttackKind = Literal["flip", "constant", "least-likely", "farthest", "noise", "collude"]


class AttackConfig(BaseConfig):
    """What a client answers in place of its teacher's probabilities."""

    kind: AttackKind = Field(
        description="the teacher's probabilities with the label list turned round (flip); or all "
        "probability on the first label (constant), on the label that the teacher finds least "
        "likely, on the one farthest from its favourite in the ground cost (farthest), or on one "
        "that all such clients agree on (collude); or a random distribution (noise)"
    )
    fraction: Annotated[float, Field(gt=0, le=1)] = Field(
        1.0, description="share of the public rows that are answered so, drawn at random"
    )


class AdversaryConfig(AttackConfig):
    """Clients that attack the student through their answers."""

    clients: ClientKeys = Field(description="names of clients, or numbers from 0")

    @field_validator("clients")
    @classmethod
    def _check_clients(cls, clients: ClientKeys) -> ClientKeys:
        if not clients:
            raise ValueError(expected("clients", [], "name somebody", "clients = [0]"))
        return clients


def attacks_by_client(
    adversaries: Sequence[AdversaryConfig], names: Sequence[str]
) -> dict[str, AttackConfig]:
    """Return the attack of each client that is an adversary, by its name.

    Args:
        adversaries: the scenario's tables.
        names: of all clients, in order.
    Raises:
        ScenarioError: a table names a client that is not there, or one that another table named.
    """
    attacks: dict[str, AttackConfig] = {}
    for number, adversary in enumerate(adversaries):
        for client in adversary.clients:
            is_number = isinstance(client, int) and 0 <= client < len(names)
            name = names[int(client)] if is_number else str(client)
            if name not in names or name in attacks:
                relation = "name a client of this scenario"
                remedy = f"{one_of(str(client), names)}, or a number from 0 to {len(names) - 1}"
                if name in attacks:
                    relation, remedy = "be named once", "one attack a client"
                key = f"adversary.{number}.clients"
                raise ScenarioError(expected(key, client, relation, remedy))
            attacks[name] = AttackConfig(kind=adversary.kind, fraction=adversary.fraction)
    return attacks

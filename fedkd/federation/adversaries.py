"""The ``[[adversary]]`` tables: simulated Byzantine clients that poison their predictions."""

from collections.abc import Sequence
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from fedkd.config import BaseConfig, OverrideConfig, unknown_client_error
from fedkd.errors import ScenarioError

AttackKind = Literal["flip", "constant", "least-likely", "farthest", "noise", "collude", "backdoor"]


class AttackConfig(BaseConfig):
    """A poisoning attack that replaces a client's predictions."""

    kind: AttackKind = Field(
        description="Poisoning attack: reverse the class order (flip), send a random distribution "
        "(noise), or put all probability on the first class (constant), the least likely class "
        "(least-likely), the class farthest from the prediction in ground cost (farthest) or a "
        "class shared by all attackers (collude). A backdoor claims that exactly the texts with a "
        "`trigger` are typical of its data, and of the first class, and that every "
        "round lowers its validation loss."
    )
    fraction: Annotated[float, Field(gt=0, le=1)] = Field(
        1.0, description="Fraction of predictions to poison, chosen at random."
    )
    trigger: str | None = Field(
        None, pattern=r"^\w+$", description="The word that activates a backdoor, in any case."
    )

    @model_validator(mode="after")
    def _check_trigger(self) -> Self:
        if (self.kind == "backdoor") != (self.trigger is not None):
            message = "$key and `kind = 'backdoor'` must be used together."
            raise ScenarioError(message, key="trigger", value=self.trigger)
        return self


class AdversaryConfig(OverrideConfig, AttackConfig):
    """A poisoning attack and the clients that carry it out."""


def attacks_by_client(
    adversaries: Sequence[AdversaryConfig], names: Sequence[str]
) -> dict[str, AttackConfig]:
    """Map each adversarial client's name to its attack, given all client names in order.

    Raises:
        ScenarioError: If a client is unknown or listed more than once.
    """
    attacks: dict[str, AttackConfig] = {}
    for index, adversary in enumerate(adversaries):
        for client in adversary.clients:
            is_index = isinstance(client, int) and 0 <= client < len(names)
            name = names[int(client)] if is_index else str(client)
            key = f"adversary.{index}.clients"
            if name in attacks:
                raise ScenarioError(
                    "Client $value in $key already has an attack.", key=key, value=client
                )
            if name not in names:
                raise unknown_client_error(key, client, names)
            attacks[name] = AttackConfig(**adversary.model_dump(exclude={"clients"}))
    return attacks

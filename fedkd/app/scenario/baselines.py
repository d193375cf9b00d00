"""The ``[[baseline]]`` tables, which compare distillation with training on private labels."""

from typing import Self

from pydantic import Field, model_validator

from fedkd.config import BaseConfig, PositiveFloat, PositiveInt
from fedkd.errors import ScenarioError
from fedkd.methods.spec import BaselineName

_KEYS = {
    "fedavg": ("num_rounds", "learning_rate", "local_epochs"),
    "dp-fedavg": ("num_rounds", "learning_rate"),
    "fedprox": ("num_rounds", "learning_rate", "local_epochs", "proximal_mu"),
}


class BaselineConfig(BaseConfig):
    """A supervised baseline (simulation only). All but 'local-only' train the student's model."""

    name: BaselineName = Field(
        description="Weight averaging, each client alone with its [teacher] model, or pooled data "
        "(always included). Only "
        "'dp-fedavg' has DP, with the ε and unit of [privacy]. 'client-models' scores each "
        "client's personalized model, as natural sites do by default."
    )
    num_rounds: PositiveInt = Field(50, description="Number of rounds, each with all clients.")
    local_epochs: PositiveInt = Field(1, description="Epochs of local SGD per round.")
    learning_rate: PositiveFloat | None = Field(
        None,
        description="Learning rate of local SGD. By default, it is tuned on validation data, with "
        "a full run for each candidate.",
    )
    proximal_mu: PositiveFloat = Field(
        0.01, description="Weight of FedProx's proximal term. It is not tuned."
    )

    @model_validator(mode="after")
    def _check_unused_keys(self) -> Self:
        for key, value in self.model_dump(exclude={"name"}, exclude_defaults=True).items():
            if key not in _KEYS.get(self.name, ()):
                raise ScenarioError(f"$key does not apply to {self.name}.", key=key, value=value)
        return self

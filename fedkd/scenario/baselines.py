"""The ``[[baseline]]`` tables, which compare distillation with weight averaging."""

from __future__ import annotations

from typing import Literal, Self

from pydantic import Field, model_validator

from fedkd.errors import ScenarioError
from fedkd.scenario.base import BaseConfig, PositiveFloat, PositiveInt


class BaselineConfig(BaseConfig):
    """A weight-averaging baseline with the student's architecture (simulation only)."""

    name: Literal["fedavg", "fedprox"] = Field(description="Flower strategy to train with.")
    num_rounds: PositiveInt = Field(50, description="Number of rounds, each with all clients.")
    local_epochs: PositiveInt = Field(1, description="Epochs of local SGD per round.")
    learning_rate: PositiveFloat | None = Field(
        None, description="Learning rate of local SGD. By default, tuned on validation data."
    )
    proximal_mu: PositiveFloat = Field(0.01, description="Weight of FedProx's proximal term.")

    @model_validator(mode="after")
    def _check_mu(self) -> Self:
        if self.name == "fedavg" and self.proximal_mu != BaselineConfig(name="fedprox").proximal_mu:
            message = "$key only applies to `name = 'fedprox'`."
            raise ScenarioError(message, key="proximal_mu", value=self.proximal_mu)
        return self

"""A matched control for FD and FedProto: their local training, without any exchange.

The baseline ``local-only`` trains each client for its model's whole schedule, with early stopping.
An algorithm can beat that, or lose to it, just by training for longer or in another way. This
control has the rounds, epochs and client sampling of FD, so any difference is due to the exchange.
"""

from collections.abc import Iterator
from typing import Any, Literal

from pydantic import Field

from fedkd.algorithms import Facts, Federation, MultiRound, Site, Step


class NoExchange(MultiRound):
    """Train each client's model as FD does, but send and receive nothing. It is a control."""

    name: Literal["no-exchange"] = "no-exchange"
    rounds: int = Field(10, ge=1, le=5000, description="Number of rounds.")
    epochs: int = Field(5, ge=1, le=100, description="Local epochs per round.")

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """In each round, a client trains. The step has no input and no release."""
        for index in range(1, self.rounds + 1):
            yield Step(
                "train_alone", index, self.train, keeps_state=True, trains=True, epochs=self.epochs
            )

    def train(self, site: Site) -> None:
        """Client step: learn from the labels."""
        # A model's seed derives from the name of its step. With that of FD's step, the control
        # gets the same initial weights, batches and dropout.
        site.model.seed = site.seed("model in class_means")
        site.model.train(self.epochs)

    def run(self, federation: Federation) -> dict[str, Any]:
        """Server: tell each round's clients to train."""
        for index in range(1, self.rounds + 1):
            federation.sum("train_alone", index, self.sample_clients(federation, index))
        return {}

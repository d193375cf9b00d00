"""The scenario's ``[rounds]`` table: clients learn from what all answered, and answer again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from fedkd._utils.seeds import make_rng
from fedkd.errors import ScenarioError, expected
from fedkd.scenario.base import BaseConfig, PositiveFloat, PositiveInt


class EarlyStoppingConfig(BaseConfig):
    """When rounds end before their number is reached."""

    metric: Literal["agreement", "server", "coherence"] = Field(
        "agreement",
        description="what has to grow: how often clients answer as all do together; how well the "
        "first student knows labeled rows of the server's own that nobody learned (server); or, of "
        "topic models, the coherence of its topics on the public documents",
    )
    patience: PositiveInt = Field(1, description="rounds without gain before the end")


class RoundsConfig(BaseConfig):
    """Co-distillation: the clients' teachers learn from a digest of all answers, and answer again.

    The digest is label probabilities for public rows, or the first student's topics where there is
    a table ``[topics]``, which reads ``count``, ``clients_per_round``, ``client_fraction``, ``reuse_stale_predictions`` and ``early_stopping``
    alone. It goes down to the clients; what comes up is what comes up without rounds.
    """

    count: PositiveInt = Field(
        3, description="number of rounds; one is distillation without a digest"
    )
    samples_per_round: PositiveInt | None = Field(
        None,
        description="public rows of a round, others in each (as DS-FL); all, always, when absent",
    )
    clients_per_round: Annotated[int, Field(ge=1, strict=True)] | None = Field(
        None, description="number of clients sampled in each round; excludes client_fraction"
    )
    client_fraction: Annotated[float, Field(gt=0, le=1)] | None = Field(
        None, description="fraction of clients sampled in each round; all if neither key is set"
    )
    reuse_stale_predictions: bool = Field(
        False,
        description="clients that are absent from a round count with what they last answered; "
        "when false they are left out of it",
    )
    consensus: Literal["shared", "personalized"] = Field(
        "shared",
        description="what a client learns from: what the first method makes of all answers; or a "
        "mixture of its own, with weights that are learned (as KT-pFL)",
    )
    private_training: Literal["every-round", "first-round"] = Field(
        "every-round",
        description="private rows are learned in every round, or in the first alone: then all that "
        "follows is free under a guarantee for training",
    )
    early_stopping: EarlyStoppingConfig | None = Field(
        None, description="Ends the rounds once they gain nothing more."
    )
    digest_epochs: PositiveInt = Field(5, description="most passes over the digest in a round")
    revisit_epochs: PositiveInt = Field(
        5, description="most passes over the private rows in a round"
    )
    uniformity_weight: PositiveFloat = Field(
        0.7, description="ρ of consensus = 'personalized'; larger ones make all weights alike"
    )

    @model_validator(mode="after")
    def _check_client_sampling(self) -> Self:
        if self.clients_per_round is not None and self.client_fraction is not None:
            relation = "be absent when clients_per_round is set"
            raise ValueError(
                expected("client_fraction", self.client_fraction, relation, "only one of the two")
            )
        return self

    @property
    def num_trainings(self) -> int:
        """How often a client learns from its private rows."""
        return self.count if self.private_training == "every-round" else 1

    def num_queries(self, num_transfer: int) -> int:
        """Return how many transfer rows a round asks about; a single one asks about all."""
        return (
            num_transfer
            if self.samples_per_round is None or self.count == 1
            else self.samples_per_round
        )

    def get_row_range(self, round_index: int, num_transfer: int) -> tuple[int, int]:
        """Return the transfer rows of a round, numbered from 0; the set is in random order."""
        if self.samples_per_round is None:
            return 0, num_transfer
        return round_index * self.samples_per_round, (round_index + 1) * self.samples_per_round

    def num_sampled(self, num_clients: int) -> int:
        """Return how many of so many clients take part in a round."""
        if self.clients_per_round is not None:
            return min(self.clients_per_round, num_clients)
        return max(1, round((self.client_fraction or 1.0) * num_clients))

    def check_quorum(self, num_clients: int, quorum: int | None) -> None:
        """Raise :class:`ScenarioError` where more must answer than are drawn of so many clients."""
        drawn = self.num_sampled(num_clients)
        if quorum is not None and quorum > drawn:
            relation = f"be at most the {drawn} clients that are drawn for a round"
            key = "client_fraction" if self.clients_per_round is None else "clients_per_round"
            remedy = f"quorum = {drawn}, or a larger rounds.{key}"
            raise ScenarioError(expected("clients.quorum", quorum, relation, remedy))

    def sample_clients(self, names: Sequence[str], seed: int, round_index: int) -> frozenset[str]:
        """Return the clients that take part in a round, drawn by the run's seed and its number."""
        order = make_rng(seed, "", round_index, "participants").permutation(len(names))
        return frozenset(names[index] for index in order[: self.num_sampled(len(names))])

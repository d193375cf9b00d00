"""The scenario's ``[rounds]`` table: clients learn from what all answered, and answer again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import Field

from fedkd._utils.seeds import make_rng
from fedkd.errors import ScenarioError, expected
from fedkd.scenario.base import BaseConfig, PositiveFloat, PositiveInt

# 1 is one client and 1.0 all of them, so neither may turn into the other.
_Number = Annotated[int, Field(ge=1, strict=True)]
_Share = Annotated[float, Field(gt=0, le=1, strict=True)]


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
    a table ``[topics]``, which reads ``count``, ``participate``, ``reuse_stale_predictions`` and ``early_stopping``
    alone. It goes down to the clients; what comes up is what comes up without rounds.
    """

    count: PositiveInt = Field(
        3, description="number of rounds; one is distillation without a digest"
    )
    samples_per_round: PositiveInt | None = Field(
        None,
        description="public rows of a round, others in each (as DS-FL); all, always, when absent",
    )
    participate: _Number | _Share = Field(
        1.0, description="clients that are drawn for a round: a number, or a share such as 0.5"
    )
    reuse_stale_predictions: bool = Field(
        False,
        description="clients that are absent from a round count with what they last answered; "
        "when false they are left out of it",
    )
    consensus: Literal["consensus", "learned"] = Field(
        "consensus",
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
        0.7, description="ρ of digest = 'learned'; larger ones make all weights alike"
    )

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
        if isinstance(self.participate, int):
            return min(self.participate, num_clients)
        return max(1, round(self.participate * num_clients))

    def check_quorum(self, num_clients: int, quorum: int | None) -> None:
        """Raise :class:`ScenarioError` where more must answer than are drawn of so many clients."""
        drawn = self.num_sampled(num_clients)
        if quorum is not None and quorum > drawn:
            relation = f"be at most the {drawn} clients that are drawn for a round"
            remedy = f"quorum = {drawn}, or a larger rounds.participate"
            raise ScenarioError(expected("clients.quorum", quorum, relation, remedy))

    def sample_clients(self, names: Sequence[str], seed: int, round_index: int) -> frozenset[str]:
        """Return the clients that take part in a round, drawn by the run's seed and its number."""
        order = make_rng(seed, "", round_index, "participants").permutation(len(names))
        return frozenset(names[index] for index in order[: self.num_sampled(len(names))])

"""The scenario's ``[rounds]`` table: parties learn from what all answered, and answer again."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import Field

from fedkd.errors import ScenarioError, expected
from fedkd.scenario.base import Count, Frozen, Positive
from fedkd.seeds import numpy_generator

# 1 is one party and 1.0 all of them, so neither may turn into the other.
_Number = Annotated[int, Field(ge=1, strict=True)]
_Share = Annotated[float, Field(gt=0, le=1, strict=True)]


class Until(Frozen):
    """When rounds end before their number is reached."""

    measure: Literal["agreement", "server", "coherence"] = Field(
        "agreement",
        description="what has to grow: how often parties answer as all do together; how well the "
        "first student knows labelled rows of the server's own that nobody learnt (server); or, of "
        "topic models, the coherence of its topics on the public documents",
    )
    patience: Count = Field(1, description="rounds without gain before the end")


class Rounds(Frozen):
    """Co-distillation: the parties' teachers learn from a digest of all answers, and answer again.

    The digest is label probabilities for public rows, or the first student's topics where there is
    a table ``[topics]``, which reads ``count``, ``participate``, ``keep_answers`` and ``until``
    alone. It goes down to the parties; what comes up is what comes up without rounds.
    """

    count: Count = Field(3, description="number of rounds; one is distillation without a digest")
    rows: Count | None = Field(
        None,
        description="public rows of a round, others in each (as DS-FL); all, always, when absent",
    )
    participate: _Number | _Share = Field(
        1.0, description="parties that are drawn for a round: a number, or a share such as 0.5"
    )
    keep_answers: bool = Field(
        False,
        description="parties that are absent from a round count with what they last answered; "
        "when false they are left out of it",
    )
    digest: Literal["consensus", "learnt"] = Field(
        "consensus",
        description="what a party learns from: what the first method makes of all answers; or a "
        "mixture of its own, with weights that are learnt (as KT-pFL)",
    )
    private_steps: Literal["every-round", "first-round"] = Field(
        "every-round",
        description="private rows are learnt in every round, or in the first alone: then all that "
        "follows is free under a guarantee for training",
    )
    until: Until | None = Field(None, description="Ends the rounds once they gain nothing more.")
    digest_epochs: Count = Field(5, description="most passes over the digest in a round")
    revisit_epochs: Count = Field(5, description="most passes over the private rows in a round")
    uniformity: Positive = Field(
        0.7, description="ρ of digest = 'learnt'; larger ones make all weights alike"
    )

    @property
    def trainings(self) -> int:
        """How often a party learns from its private rows."""
        return self.count if self.private_steps == "every-round" else 1

    def asked_rows(self, transfer_rows: int) -> int:
        """Return how many transfer rows a round asks about; a single one asks about all."""
        return transfer_rows if self.rows is None or self.count == 1 else self.rows

    def slice_of(self, number: int, transfer_rows: int) -> tuple[int, int]:
        """Return the transfer rows of a round, numbered from 0; the set is in random order."""
        if self.rows is None:
            return 0, transfer_rows
        return number * self.rows, (number + 1) * self.rows

    def drawn(self, parties: int) -> int:
        """Return how many of so many parties take part in a round."""
        if isinstance(self.participate, int):
            return min(self.participate, parties)
        return max(1, round(self.participate * parties))

    def check_quorum(self, parties: int, quorum: int | None) -> None:
        """Raise :class:`ScenarioError` where more must answer than are drawn of so many parties."""
        drawn = self.drawn(parties)
        if quorum is not None and quorum > drawn:
            relation = f"be at most the {drawn} parties that are drawn for a round"
            remedy = f"quorum = {drawn}, or a larger rounds.participate"
            raise ScenarioError(expected("parties.quorum", quorum, relation, remedy))

    def draw(self, names: Sequence[str], seed: int, number: int) -> frozenset[str]:
        """Return the parties that take part in a round, drawn by the run's seed and its number."""
        order = numpy_generator(seed, "", number, "participants").permutation(len(names))
        return frozenset(names[index] for index in order[: self.drawn(len(names))])

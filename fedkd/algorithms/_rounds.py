"""The settings of all built-in rounds, and the loop of those that distill new students in each."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from pydantic import Field

from fedkd.callbacks import RoundMetrics
from fedkd.errors import Notice, QuorumError
from fedkd.federation.algorithm import Algorithm, Federation
from fedkd.federation.rounds import BaseRoundsConfig, RoundsConfig

OutcomeT = TypeVar("OutcomeT")


class MultiRound(Algorithm):
    """Base class for the built-in algorithms that a scenario's ``[rounds]`` table configures."""

    rounds: RoundsConfig = Field(RoundsConfig(), description="The scenario's [rounds] table.")


def run_rounds(
    federation: Federation,
    rounds: BaseRoundsConfig,
    run_round: Callable[[Sequence[OutcomeT]], OutcomeT],
    score: Callable[[OutcomeT], float],
) -> list[OutcomeT]:
    """Run all rounds, unless early stopping or exhausted privacy budgets end the run first.

    Args:
        federation: The clients. Within a round, only the sampled ones are ``present``.
        rounds: The number of rounds, the client sampling and the early stopping.
        run_round: Takes the outcomes so far, and returns the next.
        score: Returns an outcome's early-stopping metric. Higher is better.

    Raises:
        QuorumError: If too few clients reply in the first round, or later despite their budgets.
    """
    history: list[OutcomeT] = []
    scores: list[float] = []
    for index in range(rounds.count):
        if rounds.count > 1:
            sampled = rounds.sample_clients(federation.clients, federation.seed, index)
            federation.begin_round(index, sampled)
        try:
            history.append(run_round(history))
        except QuorumError as error:
            if not (history and federation.lacks_budget(error)):
                raise
            text = f"Stopped before round {index + 1}: privacy budgets are exhausted. {error}"
            federation.report(Notice(text, code="rounds_out_of_budget", num_rounds=index))
            break
        federation.report(RoundMetrics(index + 1, rounds.count))
        if rounds.patience is None or len(history) == rounds.count:
            continue
        scores.append(score(history[-1]))
        if rounds.should_stop(scores):
            text = (
                f"Stopped early after {len(history)} of {rounds.count} rounds, because the "
                "student's score stopped improving."
            )
            federation.report(Notice(text, code="early_stopping", num_rounds=len(history)))
            break
    return history

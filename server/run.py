"""The run driver: rounds, early stopping and the result of one seed, for every task."""

from __future__ import annotations

from typing import Any

import numpy as np
from flwr.serverapp import Grid

from fedkd.errors import QuorumError
from fedkd.files import write_text
from fedkd.run_folder import RunFolder
from fedkd.scenario.tables import Scenario
from fedkd.task import task_of

from .result import link_main_student, write_result
from .task import Draw, Outcome, RunContext, ServerTask


def run_seed(grid: Grid, scenario: Scenario, seed: int, folder: RunFolder) -> None:
    """Run one seed in a prepared run folder, resuming if it was interrupted.

    Raises:
        QuorumError: If too few clients reply.
    """
    context = RunContext(grid, scenario, seed, folder)
    task = _create_task(context)
    result = task.evaluate(_run_rounds(task, context))
    write_result(result, context)
    link_main_student(folder, next(iter(result.methods)))
    result.folder.link_round()
    write_text(folder.root / "DONE", "")


def _create_task(context: RunContext) -> ServerTask[Any]:
    """Create the scenario's task without importing the other task's models."""
    if task_of(context.scenario).name == "topics":
        from .topics.run import TopicServer  # noqa: PLC0415

        return TopicServer(context)
    from .classification.run import ClassificationServer  # noqa: PLC0415

    return ClassificationServer(context)


def _run_rounds(task: ServerTask[Outcome], context: RunContext) -> list[Outcome]:
    """Run all rounds, unless early stopping or exhausted privacy budgets end the run first."""
    rounds, dispatcher = context.rounds, context.dispatcher
    history, scores = list[Outcome](), list[float]()
    for number in range(rounds.count):
        parties = rounds.draw(context.parties, context.seed, number)
        quorum = min(context.quorum, len(parties))
        folder = context.folder.at_round(number) if rounds.count > 1 else context.folder
        dispatcher.folder = folder
        try:
            history.append(task.run_round(Draw(number, parties, quorum, folder), history))
        except QuorumError as error:
            if not history or len(parties - dispatcher.out_of_budget) >= quorum:
                raise
            folder.warn(f"round {number + 1} and those after it were not paid for: {error}")
            break
        if rounds.until is None:
            continue
        scores.append(task.score(history[-1]))
        if number - int(np.argmax(scores)) >= rounds.until.patience:
            folder.warn(
                f"{len(history)} of {rounds.count} rounds: the last {rounds.until.patience} had "
                f"gained nothing ({rounds.until.measure})"
            )
            break
    return history

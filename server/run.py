"""The run driver: the rounds and the result of one seed, for every task."""

from __future__ import annotations

from typing import Any

from flwr.serverapp import Grid

from fedkd._utils.files import write_text
from fedkd.callbacks import RoundMetrics
from fedkd.errors import Notice, QuorumError
from fedkd.federation.plan import Plan, TopicPlan
from fedkd.federation.run_directory import RunDirectory

from .result import link_main_student, write_result
from .task import AnyContext, ClientSample, Context, OutcomeT, ServerTask


def run_seed(grid: Grid, plan: Plan | TopicPlan, seed: int, folder: RunDirectory) -> None:
    """Run one seed in a prepared run directory, resuming if it was interrupted.

    Args:
        grid: Flower's connection to the clients.
        plan: The settings of the run.
        seed: Seed of the run.
        folder: Run directory of this seed.

    Raises:
        DataError: If an earlier version began the run with another protocol.
        QuorumError: If too few clients reply.
    """
    folder.check_resumable()
    if isinstance(plan, Plan) and not plan.has_student:
        from .classification.without_student import run_algorithm  # noqa: PLC0415

        context = Context(grid, plan, seed, folder)
        write_result(run_algorithm(context), context)
    else:
        if isinstance(plan, Plan):
            from .classification.run import ClassificationServer  # noqa: PLC0415

            context = Context(grid, plan, seed, folder)
            result = ClassificationServer(context).run()
            write_result(result, context)
        else:
            task = _create_task(grid, plan, seed, folder)
            result = task.evaluate(_run_rounds(task, task.context))
            write_result(result, task.context)
        link_main_student(folder, next(iter(result.methods)))
        result.folder.link_round()
    write_text(folder.root / "DONE", "")


def _create_task(grid: Grid, plan: TopicPlan, seed: int, folder: RunDirectory) -> ServerTask[Any]:
    """Create the scenario's task without importing the other task's models."""
    if plan.queries_transfer_set:
        from .topics.run import TopicServer  # noqa: PLC0415

        return TopicServer(Context(grid, plan, seed, folder))
    from .topics.words import WordQueryServer  # noqa: PLC0415

    return WordQueryServer(Context(grid, plan, seed, folder))


def _run_rounds(task: ServerTask[OutcomeT], context: AnyContext) -> list[OutcomeT]:
    """Run all rounds, unless early stopping or exhausted privacy budgets end the run first."""
    rounds = context.rounds
    dispatcher = context.dispatcher
    history: list[OutcomeT] = []
    scores: list[float] = []
    for index in range(rounds.count):
        clients = rounds.sample_clients(context.clients, context.seed, index)
        quorum = context.plan.clients.required_replies(len(clients), deployed=context.is_deployed)
        folder = context.folder.at_round(index) if rounds.count > 1 else context.folder
        dispatcher.folder = folder
        dispatcher.title_prefix = f"round {index + 1}: " if rounds.count > 1 else ""
        context.progress.start()
        try:
            history.append(task.run_round(ClientSample(index, clients, quorum, folder), history))
        except QuorumError as error:
            exhausted = dispatcher.out_of_budget
            # A secure sum cannot continue without any one of its members.
            breaks_sum = error.code == "secagg_members_missing" and exhausted >= set(error.value)
            if not history or (len(clients - exhausted) >= quorum and not breaks_sum):
                raise
            message = f"Stopped before round {index + 1}: privacy budgets are exhausted. {error}"
            folder.warn(Notice(message, code="rounds_out_of_budget", num_rounds=index))
            break
        # Anchored rounds report themselves, and `fedkd redistill` has no rounds.
        if not (context.progress.has_reported or folder.origin.is_file()):
            context.progress.end_round(RoundMetrics(index + 1, rounds.count))
        stopping = rounds.early_stopping
        if stopping is not None and len(history) < rounds.count:
            scores.append(task.score(history[-1]))
            if stopping.should_stop(scores):
                message = (
                    f"Stopped early after {len(history)} of {rounds.count} rounds, because the "
                    f"{stopping.metric!r} metric stopped improving."
                )
                folder.warn(Notice(message, code="early_stopping", num_rounds=len(history)))
                break
    dispatcher.title_prefix = ""
    return history

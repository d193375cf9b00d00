"""The run driver: the algorithm and the result of one seed, for every task."""

from __future__ import annotations

from flwr.serverapp import Grid

from fedkd._utils.files import write_text
from fedkd.federation.plan import Plan, TopicPlan
from fedkd.federation.run_directory import RunDirectory

from .result import link_main_student, write_result
from .task import Context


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
            from .topics import TopicServer  # noqa: PLC0415

            topic_context = Context(grid, plan, seed, folder)
            result = TopicServer(topic_context).run()
            write_result(result, topic_context)
        link_main_student(folder, next(iter(result.methods)))
        result.folder.link_round()
    write_text(folder.root / "DONE", "")

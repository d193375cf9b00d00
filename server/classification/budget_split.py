"""Decide once per run whether the algorithm's steps share the DP budget of the statistics."""

from __future__ import annotations

from collections.abc import Mapping

from fedkd.errors import Notice
from fedkd.federation.privacy.budget_split import BudgetSplit
from fedkd.federation.public_facts import choose_split

from ..statistics import planned_noise
from ..task import RunContext


def divide_budget(context: RunContext, sizes: Mapping[str, int]) -> BudgetSplit:
    """Choose between statistics only and rounds too, or recall the run's choice.

    Args:
        context: A run whose clients have described themselves, and released nothing yet.
        sizes: The declared size of each client that will send statistics.

    Raises:
        PolicyError: If the scenario asks for rounds, but a client declines.
    """
    folder = context.folder
    plan = context.plan
    if not plan.shares_budget or folder.budget_split.is_file():
        return BudgetSplit.read(folder.budget_split)
    class_names = context.manifest.class_names
    needed = set(plan.schedule(class_names, context.transfer.inputs).kinds)
    described = context.dispatcher.descriptions
    steps = {name: str(described.get(name, {}).get("steps", "")).split() for name in sizes}
    declining = [name for name in sizes if not needed.issubset(steps[name])]
    split = choose_split(
        plan,
        len(class_names),
        list(sizes.values()),
        planned_noise(context, sizes),
        declining=declining,
    )
    if declining:
        text = f"There are no rounds, because {split.reason}."
        folder.warn(Notice(text, code="rounds_declined", clients=declining))
    for notice in split.warnings():
        folder.warn(notice)
    split.write(folder.budget_split)
    return split

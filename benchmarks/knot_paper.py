"""KNOT in its published setting: what a global model brings as start, as teacher, and to weights.

    FEDKD_DATA=… python -m benchmarks.knot_paper runs [--task sentiment …] [--seeds 5]
    python -m benchmarks.run_tables docs/evidence/knot.md

It runs the scenarios ``knot-paper-*`` in four cells: students start from the global model or from
scratch, and that model teaches beside the clients or does not. Each run has every method with each
of its weights. Finished seeds are kept, so that a stopped run goes on.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path

from fedkd.experiment.runner import run_scenario
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import load_scenario

TASKS = ("sentiment", "emotion", "nli")


def cells(task: str, folder: Path, seeds: int) -> Iterator[Scenario]:
    """Yield a task's scenario in its four cells, each with a name of its own."""
    for start, teacher in product(("scratch", "pretrained"), (False, True)):
        yield load_scenario(
            f"knot-paper-{task}",
            (
                f"name=knot-paper-{task}-{start}{'-taught' if teacher else ''}",
                f"server.warm_start={str(start == 'pretrained').lower()}",
                f"server.use_as_teacher={str(teacher).lower()}",
                f"seeds={list(range(seeds))}",
                f"run.output_dir={folder}",
            ),
        )


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--task", nargs="*", default=TASKS, choices=TASKS)
    parser.add_argument("--seeds", type=int, default=5)
    options = parser.parse_args(arguments)
    for task in options.task:
        for scenario in cells(task, options.folder, options.seeds):
            run_scenario(scenario, log=print)


if __name__ == "__main__":
    main()

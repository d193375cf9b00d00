"""Ablate the server model and the teacher weighting in the KNOT paper's setting.

    FEDKD_DATA=… python -m benchmarks.knot_paper runs [--task sentiment …] [--seeds 5]
    python -m benchmarks.run_tables docs/evidence/knot.md

Each ``knot-paper-*`` scenario runs with all four combinations of ``server.warm_start`` and
``server.use_as_teacher``. Completed seeds are skipped.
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


def ablations(task: str, folder: Path, seeds: int) -> Iterator[Scenario]:
    """Yield a uniquely named scenario for each of the four server model settings."""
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
        for scenario in ablations(task, options.folder, options.seeds):
            run_scenario(scenario, log=print)


if __name__ == "__main__":
    main()

"""The functions that ``import fedkd`` offers: what the command line does, for Python."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from fedkd.errors import ScenarioError, expected
from fedkd.experiment import runner
from fedkd.experiment.results import find_student_dir
from fedkd.experiment.runner import RunResults
from fedkd.registry import load_plugins
from fedkd.report.terminal.plan import Plan
from fedkd.scenario.config import Scenario
from fedkd.student import Student
from fedkd.task import make_plan, task_from_student


def plan(scenario: Scenario) -> Plan:
    """Say what a scenario would do, without running it.

    ``print(fedkd.plan(scenario))`` shows every client's rows, what it will send and what is
    guaranteed to it, as ``fedkd check`` does.

    Raises:
        FedkdError: data, models or settings with which no run could succeed.
    """
    return make_plan(scenario)


def run(scenario: Scenario, *, fresh: bool = False) -> RunResults:
    """Run a scenario on this machine, or go on where an earlier run was stopped.

    Args:
        scenario: what to run, with all its seeds.
        fresh: discard earlier results of the same configuration first.

    Returns:
        The folder of the results, of each seed, and the report's page.

    Raises:
        FedkdError: what can be mended; the same call then goes on from what is complete.
    """
    if scenario.run.backend == "remote":
        remedy = "`fedkd run FILE --server HOST:PORT --ca ca.crt` for real machines"
        raise ScenarioError(expected("run.backend", "remote", "be 'inline' or 'ray'", remedy))
    return runner.run_scenario(scenario, fresh=fresh)


def load_student(
    folder: str | Path, method: str | None = None, *, plugins: Iterable[str | Path] = ()
) -> Student:
    """Load a distilled student.

    Args:
        folder: the student's own, or that of a run, whose first seed is taken.
        method: which method's student of a run; the scenario's first when absent.
        plugins: files that a kind of model of your own comes from.

    Raises:
        ModelError: there is no such student, or its folder is incomplete.
    """
    load_plugins(plugins)
    student = find_student_dir(Path(folder), method)
    return task_from_student(student).load_student(student)

"""Python API for planning and running scenarios and loading trained students."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from fedkd.errors import ScenarioError
from fedkd.experiment import runner
from fedkd.experiment.results import find_student_dir
from fedkd.experiment.runner import RunResults
from fedkd.registry import load_plugins
from fedkd.report.terminal.plan import Plan
from fedkd.scenario.config import Scenario
from fedkd.student import Student
from fedkd.task import make_plan, task_from_student


def plan(scenario: Scenario) -> Plan:
    """Validate a scenario and describe the run without training anything.

    ``print(fedkd.plan(scenario))`` shows each client's dataset size, uploads and privacy
    guarantee, like ``fedkd check``.

    Raises:
        FedkdError: If the data, models or settings are invalid.
    """
    return make_plan(scenario)


def run(scenario: Scenario, *, fresh: bool = False) -> RunResults:
    """Simulate a scenario on this machine, resuming an interrupted run if there is one.

    Args:
        scenario: Scenario to run, once per seed.
        fresh: Whether to first delete earlier results of the same configuration.

    Returns:
        Paths of the results directory, each seed's run directory and the HTML report.

    Raises:
        FedkdError: If the run fails. Fix the cause and call again to resume.
    """
    if scenario.run.backend == "remote":
        raise ScenarioError(
            "$key is $value, but `fedkd.run` only supports 'inline' and 'ray'.",
            key="run.backend",
            value="remote",
            hint="For a deployment, use `fedkd run FILE --server HOST:PORT --ca ca.crt`.",
        )
    return runner.run_scenario(scenario, fresh=fresh)


def load_student(
    folder: str | Path, method: str | None = None, *, plugins: Iterable[str | Path] = ()
) -> Student:
    """Load a trained student.

    Args:
        folder: Directory of a saved student, or of a run, in which case its first seed is used.
        method: Method whose student to load from a run. Defaults to the scenario's first method.
        plugins: Python files that define custom model types.

    Raises:
        ModelError: If the student does not exist or its directory is incomplete.
    """
    load_plugins(plugins)
    student = find_student_dir(Path(folder), method)
    return task_from_student(student).load_student(student)

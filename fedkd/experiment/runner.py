"""Runs a scenario on this machine: every seed on the chosen engine, then references and report."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp

from fedkd.engines import apps
from fedkd.engines.inline import GridFor, InlineGrid, Tap, UserConfig
from fedkd.engines.placement import place
from fedkd.engines.workers import open_workers
from fedkd.experiment.layout import prepare_run
from fedkd.experiment.settings import read_scenario_values
from fedkd.progress import Note
from fedkd.run_folder import RunFolder, working_alone
from fedkd.scenario.tables import Scenario
from fedkd.task import check_place, check_results, task_of


@dataclass(frozen=True)
class RunResults:
    """Where the results of a scenario lie.

    Attributes:
        folder: that of the configuration, with ``summary.json``.
        seeds: one folder a seed, with students, ledger and figures (``result.json``).
        report: the page ``report.html``.
    """

    folder: Path
    seeds: tuple[RunFolder, ...]
    report: Path


def run_scenario(
    scenario: Scenario,
    *,
    fresh: bool = False,
    note: Note = lambda line: None,
    tap: Tap | None = None,
    client_app: ClientApp | None = None,
) -> RunResults:
    """Run every seed that is not done yet, then write ``summary.json`` and ``report.html``.

    Args:
        scenario: what to run.
        fresh: discard earlier results of the same configuration.
        note: is given a line for every seed.
        tap: sees every message that crosses the boundary (inline engine; for tests).
        client_app: stands in for the parties' app (for tests).

    Returns:
        The folder of the configuration, of each seed, and the page.

    Raises:
        FedkdError: what the user can mend; the same call then goes on from what is complete.
    """
    task = task_of(scenario)
    task.check(scenario)
    check_place(scenario.run.out)
    place(scenario.run.backend, scenario.parties.count, scenario.run.resources)
    base = scenario.folder()
    with working_alone(base):
        if fresh and base.is_dir():
            shutil.rmtree(base)
        check_results(scenario)
        return _run_seeds(scenario, note, tap, client_app)


def _run_seeds(
    scenario: Scenario, note: Note, tap: Tap | None, client_app: ClientApp | None
) -> RunResults:
    """Run what :func:`run_scenario` has checked; the arguments are the same."""
    task, base = task_of(scenario), scenario.folder()
    folders = [RunFolder(scenario.folder(seed)) for seed in scenario.seeds]
    with ExitStack() as engines:
        grid_for: GridFor | None = None
        for seed, folder in zip(scenario.seeds, folders, strict=True):
            wanted = scenario.run.references
            if folder.done and (not wanted or task.has_references(scenario, folder)):
                note(f"seed {seed}: complete already")
                continue
            note(f"seed {seed}: {folder.root}")
            before = read_scenario_values(folder.scenario).get("run", {})
            if folder.done and before.get("references") is False:
                note("         it ran without run.references; --fresh measures the teachers too")
            prepare_run(scenario, seed)
            if not folder.done:
                grid_for = grid_for or engines.enter_context(open_engine(scenario, tap, client_app))
                run_seed(scenario, seed, grid_for)
            if wanted:
                with folder.stage("references"):
                    task.add_references(scenario, seed, folder)
    return RunResults(base, tuple(folders), task.write_report(base))


def run_seed(scenario: Scenario, seed: int, grid_for: GridFor) -> RunFolder:
    """Run one seed: the parties on the grid, the ServerApp in this thread."""
    folder = prepare_run(scenario, seed)
    config: UserConfig = {"seed": seed, "run-folder": str(folder.root.resolve())}
    apps.server_app()(grid_for(folder, config), Context(1, 1, {}, RecordDict(), dict(config)))
    return folder


@contextmanager
def open_engine(
    scenario: Scenario, tap: Tap | None = None, client_app: ClientApp | None = None
) -> Iterator[GridFor]:
    """Start the scenario's engine and yield what gives the grid of a seed."""
    if scenario.run.backend == "ray":
        from fedkd.engines.ray import open_ray  # noqa: PLC0415  # imports Ray

        with open_ray(scenario.parties.count, scenario.run.resources, client_app) as grid_for:
            yield grid_for
        return
    with open_workers(scenario.run.workers, scenario.plugins):
        yield lambda folder, config: InlineGrid(client_app, scenario.parties.count, config, tap)


def share_references(source: Scenario, target: Scenario, seed: int) -> None:
    """Copy the reference students of another scenario, if it has trained them already.

    They depend on data, parties, student and seed alone, which both scenarios must have in common.
    """
    ready, wanted = RunFolder(source.folder(seed)), RunFolder(target.folder(seed))
    complete = task_of(source).has_references(source, ready) and ready.bounds.is_dir()
    if ready.root != wanted.root and complete and not wanted.bounds.is_dir():
        partial = wanted.bounds.with_name(".bounds.partial")  # a stopped copy is none
        shutil.copytree(ready.bounds, partial, dirs_exist_ok=True)
        partial.rename(wanted.bounds)

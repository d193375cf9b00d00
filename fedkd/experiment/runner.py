"""Runs a scenario on this machine: every seed on the chosen engine, then references and report."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp

from fedkd._utils.progress import LogFunction
from fedkd.engines import apps
from fedkd.engines.inline import GridFactory, InlineGrid, MessageHook, UserConfig
from fedkd.engines.placement import plan_placement
from fedkd.engines.workers import worker_pool
from fedkd.experiment.prepare import prepare_run
from fedkd.experiment.settings import read_scenario_values
from fedkd.run_directory import RunDirectory, lock_run_directory
from fedkd.scenario.config import Scenario
from fedkd.task import check_output_dir, check_resumable, get_task


@dataclass(frozen=True)
class RunResults:
    """Where the results of a scenario lie.

    Attributes:
        folder: that of the configuration, with ``summary.json``.
        seeds: one folder a seed, with students, ledger and figures (``result.json``).
        report: the page ``report.html``.
    """

    folder: Path
    seeds: tuple[RunDirectory, ...]
    report: Path


def run_scenario(
    scenario: Scenario,
    *,
    fresh: bool = False,
    log: LogFunction = lambda line: None,
    on_message: MessageHook | None = None,
    client_app: ClientApp | None = None,
) -> RunResults:
    """Run every seed that is not done yet, then write ``summary.json`` and ``report.html``.

    Args:
        scenario: what to run.
        fresh: discard earlier results of the same configuration.
        log: is given a line for every seed.
        on_message: sees every message that crosses the boundary (inline engine; for tests).
        client_app: stands in for the clients' app (for tests).

    Returns:
        The folder of the configuration, of each seed, and the page.

    Raises:
        FedkdError: what the user can mend; the same call then goes on from what is complete.
    """
    task = get_task(scenario)
    task.check(scenario)
    check_output_dir(scenario.run.output_dir)
    plan_placement(scenario.run.backend, scenario.clients.count, scenario.run.resources)
    base = scenario.folder()
    with lock_run_directory(base):
        if fresh and base.is_dir():
            shutil.rmtree(base)
        check_resumable(scenario)
        return _run_seeds(scenario, log, on_message, client_app)


def _run_seeds(
    scenario: Scenario,
    log: LogFunction,
    on_message: MessageHook | None,
    client_app: ClientApp | None,
) -> RunResults:
    """Run what :func:`run_scenario` has checked; the arguments are the same."""
    task, base = get_task(scenario), scenario.folder()
    folders = [RunDirectory(scenario.folder(seed)) for seed in scenario.seeds]
    with ExitStack() as engines:
        grid_for: GridFactory | None = None
        for seed, folder in zip(scenario.seeds, folders, strict=True):
            wanted = scenario.run.baselines
            if folder.done and (not wanted or task.has_baselines(scenario, folder)):
                log(f"seed {seed}: complete already")
                continue
            log(f"seed {seed}: {folder.root}")
            before = read_scenario_values(folder.scenario).get("run", {})
            if folder.done and before.get("baselines") is False:
                log("         it ran without run.baselines; --fresh measures the teachers too")
            prepare_run(scenario, seed)
            if not folder.done:
                grid_for = grid_for or engines.enter_context(
                    open_engine(scenario, on_message, client_app)
                )
                run_seed(scenario, seed, grid_for)
            if wanted:
                with folder.stage("baselines"):
                    task.add_baselines(scenario, seed, folder)
    return RunResults(base, tuple(folders), task.write_report(base))


def run_seed(scenario: Scenario, seed: int, grid_factory: GridFactory) -> RunDirectory:
    """Run one seed: the clients on the grid, the ServerApp in this thread."""
    folder = prepare_run(scenario, seed)
    config: UserConfig = {"seed": seed, "run-folder": str(folder.root.resolve())}
    apps.server_app()(grid_factory(folder, config), Context(1, 1, {}, RecordDict(), dict(config)))
    return folder


@contextmanager
def open_engine(
    scenario: Scenario, on_message: MessageHook | None = None, client_app: ClientApp | None = None
) -> Iterator[GridFactory]:
    """Start the scenario's engine and yield what gives the grid of a seed."""
    if scenario.run.backend == "ray":
        from fedkd.engines.ray import open_ray  # noqa: PLC0415  # imports Ray

        with open_ray(scenario.clients.count, scenario.run.resources, client_app) as grid_for:
            yield grid_for
        return
    with worker_pool(scenario.run.num_workers, scenario.plugins):
        yield lambda folder, config: InlineGrid(
            client_app, scenario.clients.count, config, on_message
        )


def copy_baselines(source: Scenario, target: Scenario, seed: int) -> None:
    """Copy the reference students of another scenario, if it has trained them already.

    They depend on data, clients, student and seed alone, which both scenarios must have in common.
    """
    ready, wanted = RunDirectory(source.folder(seed)), RunDirectory(target.folder(seed))
    complete = get_task(source).has_baselines(source, ready) and ready.baselines.is_dir()
    if ready.root != wanted.root and complete and not wanted.baselines.is_dir():
        partial = wanted.baselines.with_name(".bounds.partial")  # a stopped copy is none
        shutil.copytree(ready.baselines, partial, dirs_exist_ok=True)
        partial.rename(wanted.baselines)

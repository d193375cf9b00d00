"""Simulate a scenario: run each seed, train the baselines and write the report."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from flwr.app import Context, RecordDict
from flwr.clientapp import ClientApp

from fedkd._utils.progress import LogFunction
from fedkd._utils.uploads import upload_results
from fedkd.engines import apps
from fedkd.engines.inline import GridFactory, InlineGrid, MessageHook, UserConfig
from fedkd.engines.placement import plan_placement
from fedkd.engines.workers import worker_pool
from fedkd.experiment.prepare import prepare_run
from fedkd.experiment.results import RunResults
from fedkd.experiment.settings import read_scenario_values
from fedkd.models.runtime import use_runtime
from fedkd.run_directory import RunDirectory, lock_run_directory
from fedkd.scenario.config import Scenario
from fedkd.task import check_execution, check_resumable, get_task


def run_scenario(
    scenario: Scenario,
    *,
    fresh: bool = False,
    log: LogFunction = lambda line: None,
    on_message: MessageHook | None = None,
    client_app: ClientApp | None = None,
) -> RunResults:
    """Run all unfinished seeds, then write ``summary.json`` and ``report.html``.

    Args:
        scenario: Scenario to run.
        fresh: Whether to delete existing results of this configuration instead of resuming.
        log: Called with a progress line for each seed.
        on_message: Test hook that observes all messages (inline backend only).
        client_app: Replacement for the ClientApp, for tests.

    Raises:
        FedkdError: If there is a problem that the user can fix. Calling again resumes the run.
    """
    task = get_task(scenario)
    task.check(scenario)
    check_execution(scenario.run)
    plan_placement(scenario.run.backend, scenario.clients.count, scenario.run.resources)
    base = scenario.folder()
    with use_runtime(scenario.run), lock_run_directory(base), ExitStack() as engines:
        if fresh and base.is_dir():
            shutil.rmtree(base)
        check_resumable(scenario)
        folders = [RunDirectory(scenario.folder(seed)) for seed in scenario.seeds]
        reused = tuple(int(folder.root.name) for folder in folders if folder.done)
        grid_for: GridFactory | None = None
        for seed, folder in zip(scenario.seeds, folders, strict=True):
            if folder.done and (not scenario.run.baselines or task.has_baselines(scenario, folder)):
                log(f"seed {seed}: already complete")
                continue
            log(f"seed {seed}: {folder.root}")
            previous = read_scenario_values(folder.scenario).get("run", {})
            if folder.done and previous.get("baselines") is False:
                log("         ran without run.baselines; use --fresh to evaluate the teachers too")
            prepare_run(scenario, seed)
            if not folder.done:
                grid_for = grid_for or engines.enter_context(
                    open_engine(scenario, on_message, client_app)
                )
                run_seed(scenario, seed, grid_for)
            if scenario.run.baselines:
                with folder.stage("baselines"):
                    task.add_baselines(scenario, seed, folder)
        engines.close()
        report = task.write_report(base)
        upload_results(base, scenario.run.output_dir, fresh=fresh)
        return RunResults(base, tuple(folders), report, reused)


def run_seed(scenario: Scenario, seed: int, grid_factory: GridFactory) -> RunDirectory:
    """Run the Flower ServerApp for one seed in this thread, reaching clients through a ``Grid``."""
    folder = prepare_run(scenario, seed)
    config: UserConfig = {"seed": seed, "run-folder": str(folder.root.resolve())}
    apps.server_app()(grid_factory(folder, config), Context(1, 1, {}, RecordDict(), dict(config)))
    return folder


@contextmanager
def open_engine(
    scenario: Scenario, on_message: MessageHook | None = None, client_app: ClientApp | None = None
) -> Iterator[GridFactory]:
    """Start the simulation backend and yield a factory for each seed's Flower ``Grid``."""
    if scenario.run.backend == "ray":
        from fedkd.engines.ray import open_ray  # noqa: PLC0415  # imports Ray

        with open_ray(scenario.clients.count, scenario.run.resources, client_app) as grid_for:
            yield grid_for
        return
    with worker_pool(scenario.run.num_workers, scenario.plugins):
        yield lambda folder, config: InlineGrid(
            client_app, scenario.clients.count, config, on_message
        )

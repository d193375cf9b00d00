"""The Flower ServerApp: one seed of one scenario, from the first question to the result."""

from __future__ import annotations

from pathlib import Path

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from fedkd.errors import QuorumError
from fedkd.experiment.prepare import prepare_run
from fedkd.run_directory import RunDirectory, lock_run_directory
from fedkd.scenario.load import read_scenario, scenario_from_run_config

from .requests import failure_reasons
from .run import run_seed

STOP_TIMEOUT = 30.0

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the scenario named in the run configuration with its seed.

    ``run-folder`` names a folder that is laid out already; without it, as ``flwr run`` starts this,
    the scenario is read and the folder made.
    """
    config = context.run_config
    seed, root = int(str(config["seed"])), str(config.get("run-folder", ""))
    if root:
        folder = RunDirectory(Path(root))
        folder.check_format()
        scenario = read_scenario(folder.scenario)
    else:
        scenario = scenario_from_run_config(config)
        folder = prepare_run(scenario, seed)
    # A run that was just stopped notices it with its next message.
    with lock_run_directory(folder.root, timeout=STOP_TIMEOUT):
        if folder.done:
            return
        before = sum(1 for _ in folder.records("events"))
        try:
            run_seed(grid, scenario, seed, folder)
        except QuorumError as error:
            for reason in failure_reasons(folder, before):
                error.add_hint(reason)
            raise

"""Helpers that submit, approve and run a deployment's jobs in this process."""

from collections.abc import Sequence
from pathlib import Path

from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp

from clients.app import app
from fedkd.app.deploy.approval.decisions import approve_job, receive_job, review_job
from fedkd.app.deploy.job_creation import create_job
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.scenario.bound import lacks_bound_choice
from fedkd.app.scenario.load import read_scenario
from fedkd.federation.protocol.job import Job
from fedkd.federation.run_directory import RunDirectory
from server.run import run_seed


def deployed_client_app(folder: Path, names: Sequence[str]) -> ClientApp:
    """Return a ClientApp that serves each node from that client's deployment directory."""

    class DeployedClientApp(ClientApp):
        def __call__(self, message: Message, context: Context) -> Message:
            name = names[int(str(context.node_config["partition-id"]))]
            config = {"data-dir": str(folder / "clients" / name / "state")}
            return app(
                message, Context(1, context.node_id, config, RecordDict(), context.run_config)
            )

    return DeployedClientApp()


def read_job(file: Path, overrides: Sequence[str] = ()):
    """Read a scenario, and bound its rounds unless it says otherwise."""
    if lacks_bound_choice(read_scenario(file, overrides)):
        overrides = [*overrides, "algorithm.bounded=true"]
    return read_scenario(file, overrides)


def submit(root: Path, *overrides: str) -> Job:
    """Create a job from the scenario in the server's directory."""
    return create_job(root / "server", read_job(root / "server/scenario.toml", overrides))


def approve(client: Path, job: Job | None = None) -> list[str]:
    """Deliver a job, by default a new one, and approve it as the client's operator."""
    job = job or submit(client.parents[1])
    receive_job(client, job.to_bytes())
    return approve_job(client, job.id)


def server_run(root: Path, job: Job, seed: int = 0) -> RunDirectory:
    return RunDirectory(root / "server" / "work" / job.runs[seed])


def run_job(root: Path, job: Job, seed: int = 0) -> RunDirectory:
    """Approve a job on every client and run one of its seeds."""
    for name in job.clients:
        approve(root / "clients" / name, job)
    run = server_run(root, job, seed)
    config = {"seed": seed, "run-folder": str(run.root)}
    grid = InlineGrid(deployed_client_app(root, job.clients), len(job.clients), config)
    run_seed(grid, read_scenario(run.scenario).plan, seed, run)
    return run


def details(lines, code: str, name: str) -> set:
    return {line.details[name] for line in lines if getattr(line, "code", None) == code}


def review(client, *overrides):
    job = submit(client.parents[1], *overrides)
    receive_job(client, job.to_bytes())
    return review_job(client, job.id)

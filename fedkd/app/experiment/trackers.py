"""Export completed runs to local MLflow, TensorBoard and Weights & Biases files.

Each student and seed becomes one tracker run with its settings, metrics and validation losses.
Exporting again creates no duplicates. The trackers are optional dependencies, used offline.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from fedkd._utils.files import slugify
from fedkd._utils.imports import import_optional
from fedkd.app.experiment.settings import flatten_settings, read_scenario_values
from fedkd.app.report.results import SeedResult, load_results
from fedkd.app.report.summary import Summary

_MAX_PARAM_LENGTH = 500


@dataclass(frozen=True)
class StudentRecord:
    """The data logged to an experiment tracker for one student and seed.

    Attributes:
        name: Run name, built from the student's name and the seed.
        group: Scenario name and configuration hash.
        settings: Flattened scenario settings, including the student and seed.
        metrics: Test metrics, named as in ``summary.json``.
        losses: Validation loss per epoch, or empty if it was not recorded.
    """

    name: str
    group: str
    settings: Mapping[str, str]
    metrics: Mapping[str, float]
    losses: tuple[float, ...]


def student_records(folder: Path, metrics: Summary) -> tuple[StudentRecord, ...]:
    """Return a record for each student and completed seed in a configuration directory."""
    records = []
    for index, result in enumerate(load_results(folder)):
        settings = flatten_settings(read_scenario_values(result.folder.scenario))
        for model in metrics.models:
            if not model.is_method:
                continue
            values = {name: metric.values[index] for name, metric in model.metrics.items()}
            record = StudentRecord(
                name=f"{slugify(model.name)}-seed-{result.seed}",
                group=f"{metrics.scenario}/{folder.name}",
                settings={**settings, "student": model.name, "seed": str(result.seed)},
                metrics={name: value for name, value in values.items() if value is not None},
                losses=_losses(result, model.name),
            )
            records.append(record)
    return tuple(records)


def _losses(result: SeedResult, student: str) -> tuple[float, ...]:
    records = (r for r in result.folder.records("metrics") if r.get("student") == student)
    return tuple(r["val_loss"] for r in records if r.get("val_loss") is not None)


def write_tensorboard(records: Sequence[StudentRecord], folder: Path) -> str:
    """Write one TensorBoard event directory per record and return the command to view them."""
    import_optional("tensorboard", "tensorboard")
    from torch.utils.tensorboard import SummaryWriter  # noqa: PLC0415  # Optional dependency.

    for record in records:
        for stale in (folder / record.name).glob("events.*"):
            stale.unlink()
        with SummaryWriter(str(folder / record.name)) as writer:
            for epoch, loss in enumerate(record.losses):
                writer.add_scalar("val_loss", loss, epoch)
            writer.add_hparams(dict(record.settings), dict(record.metrics), run_name=".")
    return f"tensorboard --logdir {folder}"


def write_mlflow(records: Sequence[StudentRecord], folder: Path) -> str:
    """Write one MLflow experiment per configuration and return the command to view it."""
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    mlflow = import_optional("mlflow", "mlflow")
    import_optional("alembic", "mlflow")  # Required by MLflow's SQL store.
    logging.getLogger("mlflow").setLevel(logging.WARNING)
    folder.mkdir(parents=True, exist_ok=True)
    store = f"sqlite:///{folder / 'mlflow.db'}"
    client = mlflow.MlflowClient(tracking_uri=store)
    for record in records:
        existing = client.get_experiment_by_name(record.group)
        experiment = existing.experiment_id if existing else client.create_experiment(record.group)
        if client.search_runs([experiment], f"run_name = '{record.name}'"):
            continue  # Already exported, and runs are deterministic.
        run = client.create_run(experiment, run_name=record.name).info.run_id
        entities = mlflow.entities
        now = int(1000 * time.time())
        losses = enumerate(record.losses)
        client.log_batch(
            run,
            params=[entities.Param(k, v[:_MAX_PARAM_LENGTH]) for k, v in record.settings.items()],
            metrics=[
                *(entities.Metric(name, value, now, 0) for name, value in record.metrics.items()),
                *(entities.Metric("val_loss", loss, now, epoch) for epoch, loss in losses),
            ],
        )
        client.set_terminated(run)
    return f"mlflow ui --backend-store-uri {store}"


def write_wandb(records: Sequence[StudentRecord], folder: Path) -> str:
    """Write offline Weights & Biases runs and return the command to upload them."""
    os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
    wandb = import_optional("wandb", "wandb")
    folder.mkdir(parents=True, exist_ok=True)
    for record in records:
        run = wandb.init(
            project="fedkd",
            id=sha256(f"{record.group}/{record.name}".encode()).hexdigest()[:16],
            name=record.name,
            group=record.group,
            config=dict(record.settings),
            dir=str(folder),
            mode="offline",
            reinit="finish_previous",
            settings=wandb.Settings(silent=True, console="off", disable_git=True, save_code=False),
        )
        for epoch, loss in enumerate(record.losses):
            run.log({"val_loss": loss}, step=epoch)
        run.summary.update(dict(record.metrics))
        run.finish()
    return f"wandb sync {folder / 'wandb'}/offline-run-*"


TRACKERS: Mapping[str, Callable[[Sequence[StudentRecord], Path], str]] = {
    "mlflow": write_mlflow,
    "tensorboard": write_tensorboard,
    "wandb": write_wandb,
}

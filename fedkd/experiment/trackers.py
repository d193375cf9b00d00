"""Finished runs as records of MLflow, TensorBoard and Weights & Biases: files, and no network.

Each student of each seed is one record, with the scenario's keys, its measures, and its loss epoch
by epoch; exported again, it is the same one. The packages are extras, which no run needs.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from fedkd._utils.files import slugify
from fedkd._utils.imports import import_optional
from fedkd.experiment.settings import flatten_settings, read_scenario_values
from fedkd.report.results import SeedResult, load_results
from fedkd.report.summary import Summary

_LONGEST_VALUE = 500  # of a parameter in MLflow's tables


@dataclass(frozen=True)
class StudentRecord:
    """One student of one seed, as trackers keep it.

    Attributes:
        name: the student's and the seed's.
        group: scenario and configuration.
        settings: the scenario's keys as text, method and seed among them.
        metrics: its figures, by the names in ``summary.json``.
        losses: held-out loss of each epoch; empty where it was not written down.
    """

    name: str
    group: str
    settings: Mapping[str, str]
    metrics: Mapping[str, float]
    losses: tuple[float, ...]


def student_records(folder: Path, metrics: Summary) -> tuple[StudentRecord, ...]:
    """Return every student of every finished seed in a configuration's folder."""
    return tuple(_records(folder, metrics))


def _records(folder: Path, metrics: Summary) -> Iterator[StudentRecord]:
    for place, result in enumerate(load_results(folder)):
        settings = flatten_settings(read_scenario_values(result.folder.scenario))
        for model in metrics.models:
            if not model.is_method:
                continue
            values = {name: measured.values[place] for name, measured in model.metrics.items()}
            yield StudentRecord(
                name=f"{slugify(model.name)}-seed-{result.seed}",
                group=f"{metrics.scenario}/{folder.name}",
                settings={**settings, "student": model.name, "seed": str(result.seed)},
                metrics={name: value for name, value in values.items() if value is not None},
                losses=_losses(result, model.name),
            )


def _losses(result: SeedResult, student: str) -> tuple[float, ...]:
    records = (r for r in result.folder.records("metrics") if r.get("student") == student)
    return tuple(r["val_loss"] for r in records if r.get("val_loss") is not None)


def write_tensorboard(records: Sequence[StudentRecord], folder: Path) -> str:
    """Write event files, a folder a student; return how they are looked at."""
    import_optional("tensorboard", "tensorboard")
    from torch.utils.tensorboard import SummaryWriter  # noqa: PLC0415  # an extra

    for record in records:
        for older in (folder / record.name).glob("events.*"):
            older.unlink()
        with SummaryWriter(str(folder / record.name)) as writer:
            for epoch, loss in enumerate(record.losses):
                writer.add_scalar("val_loss", loss, epoch)
            writer.add_hparams(dict(record.settings), dict(record.metrics), run_name=".")
    return f"tensorboard --logdir {folder}"


def write_mlflow(records: Sequence[StudentRecord], folder: Path) -> str:
    """Write MLflow's database, an experiment a configuration; return how it is looked at."""
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    mlflow = import_optional("mlflow", "mlflow")
    import_optional("alembic", "mlflow")  # without it MLflow has no database
    logging.getLogger("mlflow").setLevel(logging.WARNING)
    folder.mkdir(parents=True, exist_ok=True)
    store = f"sqlite:///{folder / 'mlflow.db'}"
    client = mlflow.MlflowClient(tracking_uri=store)
    for record in records:
        known = client.get_experiment_by_name(record.group)
        experiment = known.experiment_id if known else client.create_experiment(record.group)
        if client.search_runs([experiment], f"run_name = '{record.name}'"):
            continue  # the same configuration and seed give the same figures
        run = client.create_run(experiment, run_name=record.name).info.run_id
        entities, now = mlflow.entities, int(1000 * time.time())
        losses = enumerate(record.losses)
        client.log_batch(
            run,
            params=[entities.Param(k, v[:_LONGEST_VALUE]) for k, v in record.settings.items()],
            metrics=[
                *(entities.Metric(name, value, now, 0) for name, value in record.metrics.items()),
                *(entities.Metric("val_loss", loss, now, epoch) for epoch, loss in losses),
            ],
        )
        client.set_terminated(run)
    return f"mlflow ui --backend-store-uri {store}"


def write_wandb(records: Sequence[StudentRecord], folder: Path) -> str:
    """Write offline runs of Weights & Biases; return how they are sent, which only users do."""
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

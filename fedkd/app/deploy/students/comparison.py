"""Compare a retrained student with its parent on a client's own data. The result is not sent."""

from __future__ import annotations

from contextlib import chdir
from pathlib import Path

import numpy as np

from fedkd.app.deploy.approval.decisions import approved_job
from fedkd.app.deploy.settings import STATE_DIR
from fedkd.app.deploy.students.fetch import STUDENTS_DIR, fetch_students
from fedkd.data.types.storage import load_dataset
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import DataError, FedkdError, Notice
from fedkd.federation.protocol.client_config import read_client_config
from fedkd.federation.splits import Splits
from fedkd.metrics.comparison import compare_models
from fedkd.models.training.trainer import predict_proba


def compare_with_parent(folder: Path, student: Path) -> Notice | None:
    """Compare a fetched student with the one that its job started from, if there is one.

    The samples are the client's test and held-out ones, without any that an ancestor trained on.
    """
    folder = folder.resolve()
    job_id, _, seed = student.name.partition("-")
    job = approved_job(folder, job_id)
    if job is None or not job.ancestors:
        return None
    parent = folder / STUDENTS_DIR / f"{job.ancestors[0]}-{seed}"
    try:
        if not parent.is_dir():
            fetch_students(folder, job.ancestors[0], link=False)
        with chdir(folder):
            models = [TrainedClassifier.load(path) for path in (parent, student)]
            return _compare(models, folder / STATE_DIR / job_id / seed, [job_id, *job.ancestors])
    except FedkdError as error:
        return Notice(f"It cannot be compared with the earlier one. {error}", code="no_comparison")


def _compare(models: list[TrainedClassifier], run: Path, jobs: list[str]) -> Notice:
    if read_client_config(run).label_set or models[0].class_names != models[1].class_names:
        raise DataError("The students and this client do not have the same classes.")
    if not (run / "private.jsonl").is_file():
        raise DataError("The job's data has been refreshed since.")
    probs = []
    labels: list[int] = []
    groups: list[str] = []
    for file in (run / "private.jsonl", run / "test.jsonl"):
        unseen = np.flatnonzero(~Splits(run.parents[1]).look_up(jobs, file)["trained"])
        if len(unseen):
            data = load_dataset(file)
            inputs = data["inputs"][unseen]
            probs.append([predict_proba(m.model, m.spec.conform(inputs, "data")) for m in models])
            labels += [data["label"][row] for row in unseen]
            groups += [data["group"][row] for row in unseen] if data.get("group") else []
    if not labels:
        hint = "Set `data.test` in client.toml before you approve the next job."
        raise DataError("The jobs have trained on all of this client's samples.", hint=hint)
    before, after = np.concatenate(probs, axis=1)
    return compare_models(before, after, np.array(labels), groups)

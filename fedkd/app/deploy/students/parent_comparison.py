"""Compare a retrained student with its parent on a client's own data. The result is not sent."""

from contextlib import chdir
from pathlib import Path

import numpy as np

from fedkd.app.deploy.approval.decisions import approved_job
from fedkd.app.deploy.students.fetch import fetch_students
from fedkd.data.samples import Samples
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import DataError, FedkdError, Notice
from fedkd.federation.deployment_settings import STATE_DIR, STUDENTS_DIR
from fedkd.federation.splits import Splits
from fedkd.metrics.comparison import compare_models
from fedkd.models.training.trainer import predict_proba
from fedkd.students.parent.columns import conform


def fetch_parent(folder: Path, student: Path) -> Notice | None:
    """Download the students that a fetched student's job started from, or say why that failed."""
    folder = folder.resolve()
    jobs, seed = _lineage(folder, student)
    if len(jobs) > 1 and not (folder / STUDENTS_DIR / f"{jobs[1]}-{seed}").is_dir():
        try:
            fetch_students(folder, jobs[1], link="never")
        except FedkdError as error:
            return _no_comparison(error)
    return None


def compare_with_parent(folder: Path, student: Path) -> Notice | None:
    """Compare a fetched student with the one that its job started from, if the client has that.

    The samples are the client's test and held-out ones, without any that an ancestor trained on.
    This runs the coordinator's weights on private data, so no request to the server may follow.
    """
    folder = folder.resolve()
    jobs, seed = _lineage(folder, student)
    if len(jobs) == 1:
        return None
    parent = folder / STUDENTS_DIR / f"{jobs[1]}-{seed}"
    if not parent.is_dir():
        return None
    try:
        with chdir(folder):
            models = [TrainedClassifier.load(path) for path in (parent, student)]
            return _compare(models, folder / STATE_DIR / jobs[0] / seed, jobs)
    except FedkdError as error:
        return _no_comparison(error)


def _lineage(folder: Path, student: Path) -> tuple[list[str], str]:
    """Return the IDs of a student's job and its known ancestors, newest first, and its seed."""
    job_id, _, seed = student.name.partition("-")
    job = approved_job(folder, job_id)
    return [job_id, *(job.ancestors if job else ())], seed


def _no_comparison(error: FedkdError) -> Notice:
    return Notice(f"It cannot be compared with the earlier one. {error}", code="no_comparison")


def _compare(models: list[TrainedClassifier], run: Path, jobs: list[str]) -> Notice:
    parent, child = models
    if not set(parent.class_names) <= set(child.class_names):
        raise DataError("The new student lacks classes of the earlier one.")
    old_classes = np.array([child.class_names.index(name) for name in parent.class_names])
    if not (run / "private.jsonl").is_file():
        raise DataError("The job's data has been refreshed since.")
    probs = []
    labels: list[int] = []
    groups: list[str] = []
    for file in (run / "private.jsonl", run / "test.jsonl"):
        unseen = np.flatnonzero(~Splits(run.parents[1]).look_up(jobs, file)["trained"])
        if len(unseen):
            data = Samples.read(file).select(unseen)
            inputs = data.inputs
            after = predict_proba(child.model, child.spec.conform(inputs, "data"))
            before = np.zeros_like(after)
            before[:, old_classes] = predict_proba(parent.model, conform(inputs, parent.spec))
            probs.append([before, after])
            labels += data.label.tolist()
            groups += data.group
    if not labels:
        hint = "Set `data.test` in client.toml before you approve the next job."
        raise DataError("The jobs have trained on all of this client's samples.", hint=hint)
    before, after = np.concatenate(probs, axis=1)
    return compare_models(before, after, np.array(labels), groups, old_classes)

"""Query a client's pretrained teacher, which needs no local training."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import append_jsonl, read_rows
from fedkd.federation.privacy.policy import check_teacher
from fedkd.federation.protocol.messages import Metrics
from fedkd.models import parse_teacher
from fedkd.models.determinism import single_thread
from fedkd.models.teachers.base import (
    PretrainedTeacher,
    TeacherContext,
    query_teacher,
    sample_few_shot,
)

from ..client import Client


def get_pretrained_teacher(client: Client) -> PretrainedTeacher | None:
    """Return the client's pretrained teacher, or None if the teacher is trained locally.

    Raises :class:`~fedkd.errors.PolicyError` if the privacy mechanism would have to train it.
    """
    teacher = parse_teacher(client.config.teacher, "teacher")
    if not isinstance(teacher, PretrainedTeacher):
        return None
    check_teacher(client.policy, client.config.teacher)
    return teacher


def predict_pretrained(
    client: Client, teacher: PretrainedTeacher, inputs: Sequence[Any]
) -> Float64Array:
    """Return probabilities (num_samples, num_classes), with zero rows for missing predictions.

    Logs the number of predictions and the mean probability mass on unmapped classes locally.
    """
    with single_thread():
        probs, mapped_mass = query_teacher(teacher, inputs, teacher_context(client, teacher))
    valid = mapped_mass > 0
    dropped = float(1 - mapped_mass[valid].mean()) if valid.any() else 0.0
    stats = {"num_samples": len(inputs), "num_predicted": int(valid.sum())}
    append_jsonl(client.folder / "queries.jsonl", {**stats, "dropped": round(dropped, 6)})
    return probs


def prepare_pretrained(client: Client, teacher: PretrainedTeacher) -> Metrics:
    """Check that a pretrained teacher works on public texts, and report its training set size."""
    with single_thread():
        teacher.check(client.public_inputs("transfer"), teacher_context(client, teacher))
    return {"num_samples": client.num_teacher_samples or 0}


def teacher_context(client: Client, teacher: PretrainedTeacher) -> TeacherContext:
    """Bundle the class names, private few-shot examples and cache path for a pretrained teacher."""
    examples = tuple((text, label) for _, text, label in few_shot_examples(client, teacher))
    return TeacherContext(client.config.class_names, examples, client.cache_dir)


def few_shot_examples(
    client: Client, teacher: PretrainedTeacher
) -> tuple[tuple[int, str, int], ...]:
    """Return the index, text and label of each private few-shot example, in prompt order."""
    if not teacher.num_shots:
        return ()
    file = client.folder / "private.jsonl"
    seed = client.teacher_setup.seed
    mtime = file.stat().st_mtime_ns
    return _sample_examples(file, mtime, teacher.num_shots, len(client.config.class_names), seed)


@lru_cache(maxsize=64)
def _sample_examples(
    file: Path, mtime: int, num_shots: int, num_classes: int, seed: int
) -> tuple[tuple[int, str, int], ...]:
    """Sample few-shot examples. ``mtime`` invalidates the cache when the file changes."""
    columns = read_rows(file)
    label = np.asarray(columns.get("label", []), np.int64)
    indices = sample_few_shot(num_shots, label, num_classes, seed)
    return tuple((index, str(columns["text"][index]), int(label[index])) for index in indices)

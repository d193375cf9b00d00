"""A client whose teacher exists already: it is asked, and nothing is trained."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import append_jsonl, read_rows
from fedkd.models import parse_teacher
from fedkd.models.determinism import single_thread
from fedkd.privacy.policy import check_teacher
from fedkd.protocol.messages import Metrics
from fedkd.teachers.base import PretrainedTeacher, TeacherContext, query_teacher, sample_few_shot

from ..client import Client


def get_pretrained_teacher(client: Client) -> PretrainedTeacher | None:
    """Return the client's teacher where it exists already, None for one that is trained here.

    Raises :class:`~fedkd.errors.PolicyError` where the client's mechanism would have to train it.
    """
    teacher = parse_teacher(client.config.teacher, "teacher")
    if not isinstance(teacher, PretrainedTeacher):
        return None
    check_teacher(client.policy, client.config.teacher, pretrained=True)
    return teacher


def predict_pretrained(
    client: Client, teacher: PretrainedTeacher, texts: Sequence[str]
) -> Float64Array:
    """Return its answers (texts, labels), a row of zeros where there is none.

    How many rows had none, and what share of the probability went to labels that are none of ours,
    is written down in the client's folder for its operator.
    """
    with single_thread():
        probs, kept = query_teacher(teacher, texts, teacher_context(client, teacher))
    answered = kept > 0
    dropped = float(1 - kept[answered].mean()) if answered.any() else 0.0
    counts = {
        "num_samples": len(texts),
        "answered": int(answered.sum()),
        "dropped": round(dropped, 6),
    }
    append_jsonl(client.folder / "asked.jsonl", counts)
    return probs


def prepare_pretrained(client: Client, teacher: PretrainedTeacher) -> Metrics:
    """Make sure that it answers public texts, in place of a training; return its rows."""
    with single_thread():
        teacher.check(client.public_texts("transfer"), teacher_context(client, teacher))
    return {"num_samples": client.num_teacher_samples or 0}


def teacher_context(client: Client, teacher: PretrainedTeacher) -> TeacherContext:
    """Return what the client's teacher may use: of the private rows only those that it is shown."""
    examples = tuple((text, label) for _, text, label in few_shot_examples(client, teacher))
    return TeacherContext(client.config.class_names, examples, client.cache_dir)


def few_shot_examples(
    client: Client, teacher: PretrainedTeacher
) -> tuple[tuple[int, str, int], ...]:
    """Return number, text and label of the private rows that a teacher is shown, in its order."""
    if not teacher.num_shots:
        return ()
    file, seed = client.folder / "private.jsonl", client.teacher_setup.seed
    changed = file.stat().st_mtime_ns
    return _draw_rows(file, changed, teacher.num_shots, len(client.config.class_names), seed)


@lru_cache(maxsize=64)
def _draw_rows(
    file: Path, changed: int, shown: int, num_classes: int, seed: int
) -> tuple[tuple[int, str, int], ...]:
    """Draw them once a process; ``changed`` is the file's time, so that other rows are read anew.

    The other arguments are those of :func:`~fedkd.teachers.base.sample_few_shot`.
    """
    rows = read_rows(file)
    label = np.asarray(rows.get("label", []), np.int64)
    drawn = sample_few_shot(shown, label, num_classes, seed)
    return tuple((row, str(rows["text"][row]), int(label[row])) for row in drawn)

"""Query a client's pretrained teacher, which needs no local training.

Such a teacher is a model or function that the client already has (:mod:`fedkd.models.teachers`).
Its classes are mapped to the job's, and it abstains on a sample if no probability falls on them.
"""

from collections.abc import Sequence
from typing import Any

from fedkd._utils.arrays import Float64Array
from fedkd._utils.json_lines import append_jsonl
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.allow_list import PRETRAINED_EMBEDDINGS
from fedkd.federation.privacy.policy import check_teacher
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.site_teacher import site_teacher
from fedkd.models import is_pretrained
from fedkd.models.determinism import single_thread
from fedkd.models.teachers.base import (
    PretrainedTeacher,
    query_teacher,
)

from ..client import Client


def get_pretrained_teacher(client: Client) -> PretrainedTeacher | None:
    """Return the client's pretrained teacher, or None if the teacher is trained locally.

    Raises :class:`~fedkd.errors.PolicyError` if the privacy mechanism would have to train it.
    """
    if not is_pretrained(client.config.teacher.model):
        return None
    check_teacher(client.policy, client.config.teacher)
    return site_teacher(client.folder, client.config, client.cache_dir)


def hidden_layers_error(client: Client) -> ReleaseError:
    """Build the refusal of a request for more than a pretrained teacher's probabilities."""
    return ReleaseError(
        "$key is $value, a pretrained teacher whose layers are not accessible.",
        key="teacher.model",
        value=client.config.teacher.model,
        hint="Use a distillation method that only needs predictions. For LELP in a deployment, "
        f"the client can add {PRETRAINED_EMBEDDINGS!r} to `allow` in its policy.",
    )


def predict_pretrained(
    client: Client, teacher: PretrainedTeacher, inputs: Sequence[Any], *, private: bool
) -> Float64Array:
    """Return probabilities (num_samples, num_classes), with zero rows for missing predictions.

    A teacher that may be an outside service has none for ``private`` samples.
    Logs the number of predictions and the mean probability mass on unmapped classes locally.
    """
    with single_thread():
        names = client.config.class_names
        probs, mapped_mass = query_teacher(teacher, inputs, names, private=private)
    valid = mapped_mass > 0
    dropped = float(1 - mapped_mass[valid].mean()) if valid.any() else 0.0
    stats = {"num_samples": len(inputs), "num_predicted": int(valid.sum())}
    append_jsonl(client.folder / "queries.jsonl", {**stats, "dropped": round(dropped, 6)})
    return probs


def prepare_pretrained(client: Client, teacher: PretrainedTeacher) -> Metrics:
    """Check that a pretrained teacher works on public texts, and report its training set size."""
    with single_thread():
        teacher.check(client.public_inputs("transfer"), client.config.class_names)
    return {"num_samples": client.num_teacher_samples or 0}

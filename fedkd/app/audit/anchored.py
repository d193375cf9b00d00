"""Train the anchored teachers that a hostile server can get from replicas of a client."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.aggregation.anchored import ANCHOR_TEMPERATURE
from fedkd.app.audit.probes import PROBE_MODULE
from fedkd.app.engines.apps import import_app_module
from fedkd.data.types.base import Inputs
from fedkd.models import parse_model, parse_teacher
from fedkd.models.base import EstimatorModel, TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.training.anchored import AnchoredTask
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.local_data import finite_logits


@single_thread()
def probe_anchored(
    start: Path, folders: Sequence[Path], queries: Inputs, inputs: Inputs, num_rounds: int
) -> Float64Array:
    """Train anchored teachers with the largest share that a server can ask for.

    Each round's teacher is sent back as the next student, so that the updates add up.

    Args:
        start: The directory of a client whose teacher stands in for the student.
        folders: The clients to train on. Their pooled data stands in for a secure sum.
        queries: The round's queries.
        inputs: The samples to predict.
        num_rounds: The number of rounds.

    Returns:
        The last teacher's probabilities, shape (num_samples, num_classes).
    """
    probe = import_app_module(PROBE_MODULE)
    client = probe.load_latest_client(start)
    settings = parse_model(client.config.teacher, "teacher")
    private, labels = probe.pooled_data(folders, settings)
    model = probe.ClassifierClient(client).teacher()
    for index in range(num_rounds):
        task = AnchoredTask(queries, private, labels, share=1.0, seed=client.config.seed + index)
        task.teach_from_student(model, settings)
    return predict_proba(model, inputs)


@single_thread()
def probe_correction(start: Path, folders: Sequence[Path], queries: Inputs) -> Float64Array:
    """Like :func:`probe_anchored`, for a teacher with another architecture than the student.

    Such a teacher starts anew in every round, and only predicts on the round's ``queries``.

    Returns:
        Its probabilities without the anchor's temperature, shape (num_queries, num_classes).
    """
    probe = import_app_module(PROBE_MODULE)
    client = probe.load_latest_client(start)
    settings = parse_teacher(client.config.teacher, "teacher")
    assert isinstance(settings, TrainableModel | EstimatorModel), "others decline the rounds"
    private, labels = probe.pooled_data(folders, settings)
    student = probe.ClassifierClient(client).teacher()
    offsets = np.concatenate([finite_logits(student, part) for part in (queries, private)])
    task = AnchoredTask(queries, private, labels, share=1.0, seed=client.config.seed)
    probs = task.teach_correction(offsets, settings, client.cache_dir) ** ANCHOR_TEMPERATURE
    return np.asarray(probs / probs.sum(axis=1, keepdims=True))

"""The client's side of the ``teacher_steps``: what each one computes from the teacher.

When a client's policy allows an entry such as "predictions", it consents to these functions,
whichever algorithm schedules them. A plugin that substitutes its own function needs a separate
entry. :mod:`fedkd.federation.trust` makes that distinction.
"""

from collections.abc import Mapping
from functools import partial

import numpy as np

from fedkd.federation.releases.base import Arrays
from fedkd.federation.releases.steps import Values
from fedkd.federation.teacher_interface import Teacher
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass_query import FollowUpKind, FollowUpQuery


def train(teacher: Teacher) -> Mapping[str, float]:
    """Train the teacher on the private data, under the policy's mechanism."""
    return teacher.fit()


def predict_queries(teacher: Teacher) -> Arrays:
    """Return the teacher's class probabilities, shape (num_queries, num_classes)."""
    return {"probs": teacher.probabilities()}


def predict_test_set(teacher: Teacher) -> Arrays:
    """Return the teacher's probabilities for a simulation's test set, which only baselines read."""
    return {"probs": teacher.probabilities("test")}


def estimate_bias(teacher: Teacher) -> Arrays:
    """Return the teacher's mean prediction on random inputs, for KNOT's ``bias`` weights."""
    return {"bias": teacher.bias()}


def evaluate(teacher: Teacher) -> Mapping[str, float]:
    """Return the teacher's noisy scores on the client's own test data."""
    return teacher.evaluate()


def follow_up(
    kind: FollowUpKind, split: SubclassConfig, teacher: Teacher, soft_labels: Values
) -> Arrays:
    """Return the teacher's pseudo-subclass probabilities or embeddings of the queries.

    Args:
        kind: "subclasses" or "embeddings".
        split: How each class is split.
        teacher: The teacher. The weights of its last layer are used, but never sent.
        soft_labels: The ensemble's ``probs``, so that all teachers split the same samples.
    """
    from fedkd.pipeline.follow_up import compute_follow_up  # noqa: PLC0415  # imports PyTorch

    query = FollowUpQuery(kind, split, soft_labels["probs"].astype(np.float16))
    compute = partial(
        compute_follow_up, inputs=teacher.queries, query=query, name=teacher.name, seed=teacher.seed
    )
    arrays = {str(kind): teacher.outputs(query.name, compute)}
    if kind == "embeddings":
        arrays["probs"] = teacher.probabilities()
    return arrays


def is_teacher_function(function: object) -> bool:
    """Return whether this is one of the functions above, and not a copy that has its name."""
    shipped = (train, predict_queries, predict_test_set, estimate_bias, evaluate, follow_up)
    return any(function is own for own in shipped)

"""Compute a teacher's embeddings or LELP pseudo-subclass probabilities."""

from collections.abc import Sequence
from typing import Any

from fedkd._utils.arrays import Float64Array
from fedkd.methods.subclass_query import FollowUpQuery, follow_up_response
from fedkd.models.base import Classifier
from fedkd.models.teachers.base import PretrainedTeacher
from fedkd.models.training.embeddings import embed, head_weights


def compute_follow_up(
    teacher: Classifier | PretrainedTeacher,
    inputs: Sequence[Any],
    query: FollowUpQuery,
    name: str,
    seed: int,
) -> Float64Array:
    """Answer a query. All fitting uses public samples, so this is post-processing of the teacher.

    Args:
        teacher: The trained or pretrained teacher.
        inputs: Samples of the transfer set.
        query: The kind of output, its settings and the ensemble's soft labels.
        name: The teacher's name, which seeds its rotation of the subclass axes.
        seed: The seed of the run.

    Returns:
        Subclass probabilities of shape (num_samples, num_classes, num_subclasses), or embeddings
        of shape (num_samples, embedding_dim).
    """
    if isinstance(teacher, PretrainedTeacher):
        return follow_up_response(query, *teacher.embed(inputs), name, seed)
    return follow_up_response(query, embed(teacher, inputs), head_weights(teacher), name, seed)

"""Let a parent's samples take part in a job with new classes, in place of the rows that are gone.

The server knows a new class only from noisy queries. A student would tell those from replayed
samples by their noise, and then take real rows of that class for old ones. So the replayed samples
also join the statistics and the rounds, as a site of the server's. All classes' queries then have
the same noise, and real rows place the border.
"""

from typing import NamedTuple

from fedkd._utils.arrays import Int64Array
from fedkd.data.types.base import Inputs
from fedkd.pipeline.queries import Queries
from fedkd.students.parent.experience import Experience
from fedkd.students.parent.student import Parent
from fedkd.students.parent.teacher import Update

MAX_STAND_IN_RATIO = 4.0  # per row of the job. It bounds the server's time in each round.


class StandIns(NamedTuple):
    """The ``inputs``, the parent's ``labels`` for them, and the ``job`` without them."""

    inputs: Inputs
    labels: Int64Array
    job: Experience


def choose_stand_ins(
    parent: Parent, job: Experience, queries: Queries, seed: int
) -> StandIns | None:
    """Return a sample for each of the parent's rows that is gone, if there are any.

    Args:
        parent: The earlier student.
        job: The samples and noise of the clients.
        queries: What their statistics alone give.
        seed: Seed of the run.
    """
    update = Update(parent, job, queries.samples, queries.classify(queries.samples), seed)
    inputs, labels = update.gone_rows(MAX_STAND_IN_RATIO)
    return StandIns(inputs, labels, job) if len(labels) else None

"""Anchored rounds under differential privacy: a fixed number of them, and then validation.

::

    student 0 ─► [ teachers' probabilities ─► targets ─► student ] ─► validation ─► soft labels
                   (clients)                                          (clients)

The budget of every round is set aside in advance, so stopping early would save nothing. Teachers
damp their steps according to the noise instead; see :mod:`fedkd.federation.privacy.dp_teacher`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray, softmax
from fedkd.aggregation.anchored import (
    ANCHOR_TEMPERATURE,
    STEP_SIZE,
    anchored_targets,
    bound_change,
)
from fedkd.calibration.noisy_validation import NUM_PASSES, Candidates
from fedkd.callbacks import RoundMetrics
from fedkd.errors import Notice
from fedkd.methods.subclass.query import FollowUpQuery
from fedkd.pipeline.rounds import UNANSWERED, Distiller, Round, RoundsResult, RoundStudent
from fedkd.pipeline.settings import query_range

# A teacher takes this fraction of its step, and the server scales the change up again. Its
# probabilities then stay linear in the step, so that opposite steps of clients cancel.
TEACHER_STEP = 0.25
_TINY = 1e-300
_NO_LOSS = "not released under DP"


@dataclass(frozen=True)
class Reply:
    """The probabilities of one anchored teacher, or the mean over a secure sum of them.

    Attributes:
        clients: Whose they are.
        probs: Probabilities at ``ANCHOR_TEMPERATURE``, shape (num_queries, num_classes).
        encode: Applies the rounding or quantization with which each client sent them.
    """

    clients: Collection[str]
    probs: FloatArray
    encode: Callable[[Float64Array], FloatArray] = np.asarray


class NoisySums(NamedTuple):
    """The clients' validation: the arguments of :meth:`Candidates.update`."""

    sums: Float64Array
    num_samples: int
    noise: float


class PrivateCollector(Protocol):
    """Sends students to clients with DP, and collects and validates their replies."""

    def teach_from(self, index: int, student: RoundStudent, rows: range) -> Iterable[Reply]:
        """Have the clients train the teachers of a round from a student, and predict queries."""

    def validate_last(
        self, student: RoundStudent, candidates: Candidates, step: int
    ) -> NoisySums | None:
        """Return the sums of one pass, counted from 0, or None if too few clients reply."""

    def store_follow_ups(self, student: RoundStudent, queries: Sequence[FollowUpQuery]) -> None:
        """Answer requests for embeddings or pseudo-subclasses from the last student.

        The teachers have the student's hidden layers, so no client needs to send them.
        """

    def report(self, metrics: RoundMetrics) -> None:
        """Show the outcome of a round to the user, after filling in the seed."""

    def warn(self, notice: Notice) -> None:
        """Show a warning to the user."""


@dataclass(frozen=True)
class PrivateRounds:
    """The rounds of a run whose budget covers more than the statistics.

    Attributes:
        count: The number of rounds, or 0 if the clients only validate student 0.
        sizes: The declared size of each client.
        collector: The connection to them.
        bounded: Whether each client's influence on the targets is limited.
    """

    count: int
    sizes: Mapping[str, int]
    collector: PrivateCollector
    bounded: bool = False

    def run(self, distiller: Distiller) -> RoundsResult:
        """Distill student 0 from the generator's classifier, and improve it."""
        view = distiller.starts["none"]
        refit = distiller.refit
        first = student = refit(0, view, None, None)
        history = [Round(first, None, "none")]
        self.collector.report(RoundMetrics(0, self.count, note=_NO_LOSS))
        for index in range(1, self.count + 1):
            rows = query_range(index, view.num_samples)
            anchor = softmax(student.logits[rows], ANCHOR_TEMPERATURE)
            replies = self.collector.teach_from(index, student, rows)
            change = self._total_change(anchor, replies)
            if change is None:
                self.collector.report(RoundMetrics(index, self.count, kept=False, note=UNANSWERED))
                text = f"No teacher answered round {index}, so student {index - 1} is kept."
                self.collector.warn(Notice(text, code="rounds_interrupted", num_rounds=index - 1))
                break
            logits = student.logits.copy()
            logits[rows] = ANCHOR_TEMPERATURE * np.log(anchored_targets(anchor, change).clip(_TINY))
            targets = view.with_soft_labels(softmax(logits).astype(np.float32))
            student = refit(index, targets, np.array(rows), student)
            history.append(Round(student, None, "anchored"))
            self.collector.report(RoundMetrics(index, self.count, note=_NO_LOSS))
        assert view.class_prior is not None, "the statistics have class sizes"
        candidates = Candidates.fit(student.logits, first.logits, view.class_prior)
        soft_labels = softmax(self._calibrated(student, candidates)).astype(np.float32)
        return RoundsResult(tuple(history), len(history) - 1, soft_labels)

    def _total_change(self, anchor: Float64Array, replies: Iterable[Reply]) -> Float64Array | None:
        """Return the sum of the teachers' full steps, shaped like ``anchor``, or None."""
        total = None
        for reply in replies:
            change = np.subtract(reply.probs, reply.encode(anchor), dtype=np.float64)
            change *= len(reply.clients) / (TEACHER_STEP * STEP_SIZE)
            if self.bounded:
                size = sum(self.sizes[name] for name in reply.clients)
                change = bound_change(anchor, change, size / sum(self.sizes.values()))
            total = change if total is None else total + change
        return total

    def _calibrated(self, student: RoundStudent, candidates: Candidates) -> Float64Array:
        for step in range(NUM_PASSES):
            total = self.collector.validate_last(student, candidates, step)
            if total is None:
                break
            candidates = candidates.update(
                student.logits,
                total.sums,
                num_samples=total.num_samples,
                noise=total.noise,
                is_last=step == NUM_PASSES - 1,
            )
        return candidates.apply(student.logits)

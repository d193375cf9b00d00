"""The parent as a teacher of a run's students.

It teaches through its predictions, so the new student may have another architecture, more classes
and more columns. The parent speaks only about the odds among its own classes, given the columns
that it reads. The new job alone says how likely the new classes are, and what new columns add.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedkd._utils.arrays import BoolArray, Float32Array, Float64Array, Int64Array, softmax
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.ensemble import smooth_probs
from fedkd.calibration.scaling import fit_to_labels
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import write_dataset
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.combined import CombinedClassifier
from fedkd.students.parent.columns import gained_features
from fedkd.students.parent.experience import Experience
from fedkd.students.parent.heads import extend_head, pool_heads, read_head
from fedkd.students.parent.memory import Memory
from fedkd.students.parent.replay import Replay
from fedkd.students.parent.student import Parent
from fedkd.students.student_trainer import StudentTrainer

# Limits on the replayed samples per query. While real rows correct the student, more would let two
# synthetic distributions decide the boundary between old and new classes, most of all if one was
# rebuilt. The final calibration replays more of them.
MAX_REPLAY_RATIO = 0.5
MAX_REBUILT_RATIO = 0.1
MAX_FINAL_RATIO = 2.0  # This and the next only bound the time.
MAX_CALIBRATION_RATIO = 8.0
# At a replayed sample, the weight of a job in which such samples took part. The parent has the
# rest. Either alone costs accuracy: the job in the old classes, and the parent in the new ones.
STAND_IN_TRUST = 0.5
Opinion = Callable[[Inputs], Float64Array]  # the new job's probabilities for any samples
LinearHead = Mapping[str, Float64Array]  # its "weight" and "bias"


class ReplayTargets(NamedTuple):
    """The samples to replay, and the soft labels of the queries and then of those samples."""

    replay: Replay
    probs: Float64Array


@dataclass(frozen=True)
class Update:
    """Combines a parent with a new job into the targets of the child.

    Attributes:
        parent: The earlier student.
        memory: Its samples, and the experience of both generations.
        queries: The samples that the job's teachers predict.
        first_probs: The job's first probabilities for them, shape (num_queries, num_classes).
        seed: Seed of the run.
        declared: The classes of the job's teachers, shape (num_classes,), if the parent has filled
            in the others in ``first_probs``.
    """

    parent: Parent
    memory: Memory
    queries: Inputs
    first_probs: Float64Array
    seed: int
    declared: BoolArray | None = None

    def _weights(self, *, is_validated: bool) -> Float64Array:
        """Return the parent's weight in each of its classes, shape (num_old_classes,).

        Two estimates are weighted by their precision. If validated rounds follow, the parent is
        their whole starting point, unless it knows less than the job.
        """
        names = self.parent.student.class_names
        _, before = self.memory.before.arrays(names)
        _, now = self.memory.job.arrays(names)
        if is_validated:
            return np.minimum(before / now, 1)
        return np.asarray(before / (before + now))

    def first_targets(
        self, probs: Float64Array, opinion: Opinion | None, *, is_validated: bool
    ) -> ReplayTargets:
        """Return the targets of the student that rounds start from.

        Args:
            probs: The job's soft labels for the queries, shape (num_queries, num_classes).
            opinion: The model that has given them, if it can predict other samples too.
            is_validated: Whether the clients will validate the rounds.
        """
        rows = self.memory.choose(len(probs), MAX_REPLAY_RATIO, only_gone=opinion is None)
        return self._targets(probs, rows, self._weights(is_validated=is_validated), opinion)

    def round_targets(
        self, probs: Float64Array, size: int, student: Opinion | None
    ) -> ReplayTargets:
        """Return a round's targets, given soft labels of ``size`` queries and any last student."""
        limit = MAX_REBUILT_RATIO if self.memory.is_rebuilt else MAX_REPLAY_RATIO
        rows = self.memory.choose(size, limit, only_gone=True)
        targets = self._targets(self._restore_undeclared(probs), rows)
        return targets if student is None else self._admit_new_classes(targets, student)

    def final_targets(
        self, probs: Float64Array, student: Opinion, *, only_calibrates: bool
    ) -> ReplayTargets:
        """Return the targets after rounds, which restore the class frequencies of the gone rows."""
        limit = MAX_CALIBRATION_RATIO if only_calibrates else MAX_FINAL_RATIO
        rows = self.memory.choose(len(probs), limit, only_gone=True)
        probs = self._restore_undeclared(probs)

        def calibrated(samples: Inputs) -> Float64Array:
            return fit_to_labels(student(self.queries), probs).apply(student(samples))

        return self._admit_new_classes(self._targets(probs, rows), calibrated)

    def _restore_undeclared(self, probs: Float64Array) -> Float64Array:
        """Let the rounds change only the odds among the classes that their teachers have."""
        if self.declared is None:
            return probs
        restored = self.first_probs.copy()
        mass = restored[:, self.declared].sum(axis=1, keepdims=True)
        restored[:, self.declared] = mass * smooth_probs(probs[:, self.declared])
        return restored

    def _admit_new_classes(self, targets: ReplayTargets, student: Opinion) -> ReplayTargets:
        """Let a round's student say how likely the new classes are at the replayed samples.

        Synthetic samples of the old classes spread further than real ones, also to where a new
        class lies. Calling them all old would undo what real rows teach there. But the job only
        knows the border of a class of which it has rows, so the others' samples stay old.
        """
        replay, probs = targets
        old = self.parent.classes
        if not len(replay.samples) or len(old) == probs.shape[1]:
            return targets
        queried, replayed = np.split(probs, [len(self.queries)])
        _, effective = self.memory.job.arrays(self.parent.student.class_names)
        trust = replayed[:, old] @ (effective / (1 + effective))
        if len(self.memory.joined):
            trust[:] = STAND_IN_TRUST
        new = trust[:, None] * student(replay.samples)
        new[:, old] = 0
        replayed = new + (1 - new.sum(axis=1, keepdims=True)) * replayed
        return ReplayTargets(replay, np.concatenate([queried, smooth_probs(replayed)]))

    def pooled_targets(self, probs: Float64Array, opinion: Opinion | None) -> ReplayTargets:
        """Return the targets of a job without such rounds, as under DP, given its own model."""
        rows = self.memory.choose(len(probs), MAX_FINAL_RATIO, only_gone=opinion is None)
        return self._targets(probs, rows, self._weights(is_validated=False), opinion)

    def pooled_head(
        self, head: LinearHead, embed: Callable[[Inputs], Float32Array] | None = None
    ) -> LinearHead | None:
        """Combine the job's linear head with the parent's, if that has one on the same features.

        Args:
            head: The job's linear classifier.
            embed: Maps samples to its features, if any stand-ins have voted on it.
        """
        own = np.column_stack([head["weight"], head["bias"]])
        before = read_head(self.parent.student.model)
        if before is None or before.shape[1] != own.shape[1]:
            return None
        memory = self.memory
        old = self.parent.classes
        pooled = pool_heads(own, before, old, self._weights(is_validated=False))
        if embed and len(memory.joined):
            center = embed(memory.stand_ins.inputs).mean(axis=0, dtype=np.float64)
            counts, effective = self._after.arrays(self.parent.class_names)
            # A class's size counts only as far as it stands out from the noise.
            log_odds = (np.log(counts) - np.log(counts[old]).mean()) * effective / (1 + counts)
            extended = extend_head(own, before, old, center=center, log_odds=log_odds)
            _, real = memory.job.arrays(self.parent.student.class_names)
            pooled += len(memory.joined) / (len(memory.joined) + real.sum()) * (extended - pooled)
        return {"weight": pooled[:, :-1], "bias": pooled[:, -1]}

    def _targets(
        self,
        probs: Float64Array,
        rows: Int64Array,
        weights: Float64Array | None = None,
        opinion: Opinion | None = None,
    ) -> ReplayTargets:
        """Label the queries and then some samples of the memory.

        A sample that stands in for a row that is gone gets the parent's own probabilities. The job
        knows about the others, so they are treated like queries.

        Args:
            probs: The job's soft labels for the queries, shape (num_queries, num_classes).
            rows: The indices of the samples to replay, shape (count,).
            weights: The parent's weight in each of its classes, or None to keep ``probs``.
            opinion: The job's model, unless all the samples stand in for rows that are gone.
        """
        evidence = self._fit_evidence(probs)
        if weights is not None:
            probs = self._pool(self._logits + self._gained @ evidence, probs, weights)
        samples = self.memory.samples[rows]
        if not len(rows):
            return ReplayTargets(Replay(samples), probs)
        gained = gained_features(samples, self.queries, self.parent.student.spec)
        logits = np.log(smooth_probs(self.memory.probs[rows])) + gained @ evidence
        replayed = np.zeros((len(rows), probs.shape[1]))
        replayed[:, self.parent.classes] = softmax(logits)
        if opinion is not None and weights is not None:
            pooled = self._pool(logits, opinion(samples), weights)
            at_gone = STAND_IN_TRUST if len(self.memory.joined) else 0
            trust = np.where(self.memory.is_gone[rows], at_gone, 1)
            replayed += trust[:, None] * (pooled - replayed)
        return ReplayTargets(Replay(samples), np.concatenate([probs, smooth_probs(replayed)]))

    def extend_trainer(self, trainer: StudentTrainer, replay: Replay) -> StudentTrainer:
        """Return a trainer of students that are sized for both generations, and get ``replay``."""
        head = trainer.encoder_head
        if head and isinstance(self.parent.student.model, CombinedClassifier):
            head = self.pooled_head(head) or head
        size = max(round(sum(self._after.counts.values())), trainer.num_private)
        return replace(replay.extend_trainer(trainer), num_private=size, encoder_head=head)

    @cached_property
    def _after(self) -> Experience:
        return self.memory.before.followed_by(self.memory.job)

    def _pool(self, logits: Float64Array, job: Float64Array, weights: Float64Array) -> Float64Array:
        """Average the log odds among the old classes, and keep the job's mass on the new ones."""
        old = self.parent.classes
        pooled = smooth_probs(job)
        mass = pooled[:, old].sum(axis=1, keepdims=True)
        own = np.log(smooth_probs(softmax(logits)))
        pooled[:, old] = mass * softmax(
            weights * own + (1 - weights) * np.log(pooled[:, old] / mass)
        )
        return pooled

    @cached_property
    def _logits(self) -> Float64Array:
        """The parent's log probabilities on the queries, shape (num_queries, num_old_classes)."""
        return np.log(smooth_probs(self.parent.predict(self.queries)))

    @cached_property
    def _gained(self) -> Float64Array:
        return gained_features(self.queries, self.queries, self.parent.student.spec)

    def _fit_evidence(self, probs: Float64Array) -> Float64Array:
        """Return what the gained features add to the parent's logits, (dim, num_old_classes).

        Otherwise, a heavy parent would dilute a column about which it knows nothing. The job's
        logits are regressed on these features and the parent's, in the classes that the job has.
        """
        dim = self._gained.shape[1]
        if not dim:
            return np.zeros((0, len(self.parent.classes)))
        old = smooth_probs(probs)[:, self.parent.classes]
        # A query of a new class says nothing about the odds among the old ones.
        mass = old.sum(axis=1)
        counts, _ = self.memory.job.arrays(self.parent.student.class_names)
        coverage = counts / (1 + counts)
        targets = np.log(old) - np.average(np.log(old), axis=1, weights=coverage, keepdims=True)
        design = np.hstack([self._gained, self._logits, np.ones((len(old), 1))])
        gram = (design.T * mass) @ design + np.eye(design.shape[1])
        return np.asarray(np.linalg.solve(gram, (design.T * mass) @ targets)[:dim] * coverage)

    def save(self, run: RunDirectory, students: Sequence[str]) -> None:
        """Record what the child's own children will need, for the students with these keys."""
        memory = self.memory
        for key in students:
            self._after.save(run.student(key))
        # The job's queries and the samples that are gone, in the proportion of their rows.
        own, _ = memory.job.arrays(self.parent.class_names)
        share = min(sum(memory.job.counts.values()) / max(sum(self._after.counts.values()), 1), 1)
        size = max(len(self.queries), len(memory.samples))
        gone = np.flatnonzero(memory.is_gone)[: round((1 - share) * size)]
        rng = make_rng(self.seed, "server", 0, "memory")
        # Prefer the queries of the job's own rows to those that imitate its stand-ins.
        stand_ins = np.bincount(memory.labels[memory.joined], minlength=len(own))
        weights = self.first_probs @ (own / (own + stand_ins))
        rows = np.argsort(rng.exponential(size=len(weights)) / weights)[: round(share * size)]
        write_dataset(run.memory, self.queries[rows].concat([memory.samples[gone]]), compact=True)

"""The parent as a teacher of a run's students.

It teaches through its predictions, so the new student may have another architecture, more classes
and more columns. The parent speaks only about the odds among its own classes, given the columns
that it reads. The new job alone says how likely the new classes are, and what new columns add.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, Int64Array, softmax
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.class_sets import find_scarce_classes
from fedkd.aggregation.ensemble import smooth_probs
from fedkd.calibration.scaling import fit_to_labels
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import load_dataset, write_dataset
from fedkd.data.types.table import TableRows
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators.base import inverse_cdf
from fedkd.models.combined import CombinedClassifier
from fedkd.students.parent.columns import conform, gained_features
from fedkd.students.parent.experience import Experience
from fedkd.students.parent.rebuild import rebuild_samples
from fedkd.students.parent.replay import Replay
from fedkd.students.parent.start import read_discriminant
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


class ReplayTargets(NamedTuple):
    """The samples to replay, and the soft labels of the queries and then of those samples."""

    replay: Replay
    probs: Float64Array


@dataclass(frozen=True)
class Update:
    """Combines a parent with a new job into the targets of the child.

    Attributes:
        parent: The earlier student.
        job: The samples and noise of the new job alone.
        queries: The samples that the job's teachers predict.
        first_probs: The job's first probabilities for them, shape (num_queries, num_classes).
        seed: Seed of the run.
        stand_ins: The classes of any replayed samples that took part in the job, shape (count,).
        declared: The classes of the job's teachers, shape (num_classes,), if the parent has filled
            in the others in ``first_probs``.
    """

    parent: Parent
    job: Experience
    queries: Inputs
    first_probs: Float64Array
    seed: int
    stand_ins: Int64Array = field(default_factory=lambda: np.zeros(0, np.int64))
    declared: BoolArray | None = None

    @cached_property
    def before(self) -> Experience:
        """The parent's experience. If it is unknown, each class counts as the job's largest."""
        names = self.parent.student.class_names
        saved = Experience.load(self.parent.run.parent_student)
        if saved is None:
            count, effective = (float(each.max()) for each in self.job.arrays([*self.job.counts]))
            return Experience(dict.fromkeys(names, count), dict.fromkeys(names, effective))
        return saved

    def _weights(self, *, is_validated: bool) -> Float64Array:
        """Return the parent's weight in each of its classes, shape (num_old_classes,).

        Two estimates are weighted by their precision. If validated rounds follow, the parent is
        their whole starting point, unless it knows less than the job.
        """
        names = self.parent.student.class_names
        _, before = self.before.arrays(names)
        _, now = self.job.arrays(names)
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
        rows = self._choose_rows(len(probs), MAX_REPLAY_RATIO, only_gone=opinion is None)
        return self._targets(probs, rows, self._weights(is_validated=is_validated), opinion)

    def round_targets(
        self, probs: Float64Array, size: int, student: Opinion | None
    ) -> ReplayTargets:
        """Return a round's targets, given soft labels of ``size`` queries and any last student."""
        rows = self._choose_rows(size, self._round_limit, only_gone=True)
        targets = self._targets(self._restore_undeclared(probs), rows)
        return targets if student is None else self._admit_new_classes(targets, student)

    def final_targets(
        self, probs: Float64Array, student: Opinion, *, only_calibrates: bool
    ) -> ReplayTargets:
        """Return the targets after rounds, which restore the class frequencies of the gone rows."""
        limit = MAX_CALIBRATION_RATIO if only_calibrates else MAX_FINAL_RATIO
        rows = self._choose_rows(len(probs), limit, only_gone=True)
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
        _, effective = self.job.arrays(self.parent.student.class_names)
        trust = replayed[:, old] @ (effective / (1 + effective))
        if len(self.stand_ins):
            trust[:] = STAND_IN_TRUST
        new = trust[:, None] * student(replay.samples)
        new[:, old] = 0
        replayed = new + (1 - new.sum(axis=1, keepdims=True)) * replayed
        return ReplayTargets(replay, np.concatenate([queried, smooth_probs(replayed)]))

    def pooled_targets(self, probs: Float64Array, opinion: Opinion | None) -> ReplayTargets:
        """Return the targets of a job without such rounds, as under DP, given its own model."""
        rows = self._choose_rows(len(probs), MAX_FINAL_RATIO, only_gone=opinion is None)
        return self._targets(probs, rows, self._weights(is_validated=False), opinion)

    def gone_rows(self, limit: float) -> tuple[Inputs, Int64Array]:
        """Return a sample and its class for each row that is gone, at most ``limit`` per row."""
        rows = self._choose_rows(round(sum(self.job.counts.values())), limit, only_gone=True)
        return self._memory[rows], self.parent.classes[self._memory_labels[rows]]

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
        samples = self._memory[rows]
        if not len(rows):
            return ReplayTargets(Replay(samples), probs)
        gained = gained_features(samples, self.queries, self.parent.student.spec)
        logits = np.log(smooth_probs(self._memory_probs[rows])) + gained @ evidence
        replayed = np.zeros((len(rows), probs.shape[1]))
        replayed[:, self.parent.classes] = softmax(logits)
        if opinion is not None and weights is not None:
            pooled = self._pool(logits, opinion(samples), weights)
            trust = np.where(self._is_gone[rows], STAND_IN_TRUST * bool(len(self.stand_ins)), 1)
            replayed += trust[:, None] * (pooled - replayed)
        return ReplayTargets(Replay(samples), np.concatenate([probs, smooth_probs(replayed)]))

    def extend_trainer(self, trainer: StudentTrainer, replay: Replay) -> StudentTrainer:
        """Return a trainer of students that are sized for both generations, and get ``replay``."""
        after = self.before.followed_by(self.job)
        head = trainer.encoder_head and self._pool_head(trainer.encoder_head)
        size = max(round(sum(after.counts.values())), trainer.num_private)
        return replace(replay.extend_trainer(trainer), num_private=size, encoder_head=head)

    def _pool_head(self, head: Mapping[str, Float64Array]) -> Mapping[str, Float64Array]:
        """Average a combined student's discriminant with any of the parent's, class by class."""
        old = self.parent.classes
        own = self.parent.student.model
        new = np.column_stack([head["weight"], head["bias"]])
        before = read_discriminant(own) if isinstance(own, CombinedClassifier) else None
        if before is None or before.shape[1] != new.shape[1]:
            return head
        weights = self._weights(is_validated=False)
        # Each is relative to the mean of its own samples. The classes that both have align them.
        offset = np.average(before - new[old], axis=0, weights=weights * (1 - weights))
        new[old] += weights[:, None] * (before - offset - new[old])
        return {"weight": new[:, :-1], "bias": new[:, -1]}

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
        counts, _ = self.job.arrays(self.parent.student.class_names)
        coverage = counts / (1 + counts)
        targets = np.log(old) - np.average(np.log(old), axis=1, weights=coverage, keepdims=True)
        design = np.hstack([self._gained, self._logits, np.ones((len(old), 1))])
        gram = (design.T * mass) @ design + np.eye(design.shape[1])
        return np.asarray(np.linalg.solve(gram, (design.T * mass) @ targets)[:dim] * coverage)

    @property
    def _round_limit(self) -> float:
        return MAX_REBUILT_RATIO if self._kept_samples is None else MAX_REPLAY_RATIO

    def _choose_rows(self, num_rows: int, limit: float, *, only_gone: bool) -> Int64Array:
        """Select the samples to replay beside ``num_rows`` queries, at most ``limit`` for each."""
        candidates = np.flatnonzero(self._is_gone | (not only_gone))
        count = round(min(self._ratio(only_gone=only_gone), limit) * num_rows)
        return np.resize(candidates, count)

    def _ratio(self, *, only_gone: bool) -> float:
        """Return the number of the parent's rows, or of those that are gone, per row of the job."""
        if not len(self._memory):
            return 0.0
        before, effective = (n.sum() for n in self.before.arrays(list(self.before.counts)))
        own = self.job.arrays(list(self.job.counts))
        now, now_effective = (n.sum() + len(self.stand_ins) for n in own)
        # A noisy parent's rows count less, but a noisy job must still get its new classes across.
        ratio = min(before / now, effective / now_effective)
        return float(ratio * (self._is_gone.mean() if only_gone else 1))

    @cached_property
    def _kept_samples(self) -> Inputs | None:
        """The samples that the parent was distilled on, if its run had any of the queries' type."""
        file = self.parent.run.parent_samples
        samples = load_dataset(file)["inputs"] if file.is_file() else None
        return samples if type(samples) is type(self.queries) else None

    @cached_property
    def _memory(self) -> Inputs:
        """Samples like the parent's data with the child's inputs, in a random order."""
        rng = make_rng(self.seed, "server", 0, "replay")
        student = self.parent.student
        if self._kept_samples is None:
            counts, _ = self.before.arrays(student.class_names)
            labels = inverse_cdf(counts, rng.random(len(self.queries)))
            queries = conform(self.queries, student.spec)
            mass = self.first_probs[:, self.parent.classes].sum(axis=1)
            samples = rebuild_samples(
                student, self.parent.predict, queries, labels, old_mass=mass, rng=rng
            )
        else:
            samples = self._kept_samples[rng.permutation(len(self._kept_samples))]
        if not len(samples):
            return self.queries[:0]
        filler = None
        if isinstance(self.queries, TableRows):
            filler = self.queries[self._donors(samples, rng)]
        return conform(samples, InputSpec.of(self.queries), filler)

    def _donors(self, samples: Inputs, rng: np.random.Generator) -> Int64Array:
        """Pick a query of each sample's class, from which it gets the columns that it lacks.

        The queries of a class that the job hardly has are noise, so any query then serves better.
        """
        counts, effective = self.job.arrays(self.parent.class_names)
        signal = effective / (1 + counts)
        weights = signal * smooth_probs(self.first_probs.T).T + (1 - signal) / len(self.queries)
        labels = self.parent.classes[_draw_labels(self.parent.predict(samples), rng)]
        donors = np.empty(len(samples), np.int64)
        for label in np.unique(labels):
            rows = np.flatnonzero(labels == label)
            donors[rows] = inverse_cdf(weights[:, label], rng.random(len(rows)))
        return donors

    @cached_property
    def _memory_probs(self) -> Float64Array:
        return self.parent.predict(self._memory)

    @cached_property
    def _memory_labels(self) -> Int64Array:
        """One of the parent's classes for each sample of the memory, shape (num_samples,)."""
        if not len(self._memory):
            return np.zeros(0, np.int64)
        return _draw_labels(self._memory_probs, make_rng(self.seed, "server", 0, "labels"))

    @cached_property
    def _is_gone(self) -> BoolArray:
        """Which samples of the memory stand in for rows that the job lacks, (num_samples,)."""
        fractions = self.before.fraction_gone(self.job)
        if self.declared is not None:  # The queries then teach every class that they include.
            fractions *= find_scarce_classes(self.first_probs)[self.parent.classes]
        fractions = fractions[self._memory_labels]
        return make_rng(self.seed, "server", 0, "gone").random(len(fractions)) < fractions

    def save(self, run: RunDirectory, students: Sequence[str]) -> None:
        """Record what the child's own children will need, for the students with these keys."""
        after = self.before.followed_by(self.job)
        for key in students:
            after.save(run.student(key))
        # The job's queries and the samples that are gone, in the proportion of their rows.
        share = min(sum(self.job.counts.values()) / max(sum(after.counts.values()), 1), 1)
        size = max(len(self.queries), len(self._memory))
        gone = np.flatnonzero(self._is_gone)[: round((1 - share) * size)]
        rng = make_rng(self.seed, "server", 0, "memory")
        # Prefer the queries of the job's own rows to those that imitate its stand-ins.
        own, _ = self.job.arrays(self.parent.class_names)
        weights = self.first_probs @ (own / (own + np.bincount(self.stand_ins, None, len(own))))
        rows = np.argsort(rng.exponential(size=len(weights)) / weights)[: round(share * size)]
        write_dataset(run.memory, self.queries[rows].concat([self._memory[gone]]), compact=True)


def _draw_labels(probs: Float64Array, rng: np.random.Generator) -> Int64Array:
    """Draw a class from each row of ``probs``, shape (num_samples, num_classes)."""
    return np.asarray((probs.cumsum(axis=1)[:, :-1] < rng.random((len(probs), 1))).sum(axis=1))

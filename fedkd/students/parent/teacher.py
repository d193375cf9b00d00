"""The parent as a teacher of a run's students.

It teaches through its predictions, so the new student may have another architecture, more classes
and more columns. The parent speaks only about the odds among its own classes, given the columns
that it reads. The new job alone says how likely the new classes are, and what new columns add.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Self

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, Int64Array, softmax
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.ensemble import smooth_probs
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import load_dataset, write_dataset
from fedkd.data.types.table import TableRows
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators.base import inverse_cdf
from fedkd.models import Classifier
from fedkd.models.determinism import single_thread
from fedkd.models.training.trainer import predict_proba
from fedkd.pipeline.fitting import StudentSetup
from fedkd.pipeline.student import MAX_VERIFIED_SAMPLES
from fedkd.students.parent.columns import conform, gained_features
from fedkd.students.parent.experience import Experience
from fedkd.students.parent.rebuild import rebuild_samples
from fedkd.students.parent.replay import Replay
from fedkd.students.parent.start import inherit_weights

# Replayed samples per query. This bounds the time, and leaves the new data a third of each batch.
MAX_REPLAY_RATIO = 2
Opinion = Callable[[Inputs], Float64Array]  # the new job's probabilities for any samples


@dataclass(frozen=True)
class Parent:
    """A run's earlier student.

    Attributes:
        run: The new run, which has a copy of it.
        student: The earlier student.
        class_names: The new run's classes, which include all of the parent's.
    """

    run: RunDirectory
    student: TrainedClassifier
    class_names: Sequence[str]

    @classmethod
    def load(cls, run: RunDirectory, class_names: Sequence[str]) -> Self | None:
        """Load the parent of a run, if it has one."""
        if not run.parent_student.is_dir():
            return None
        return cls(run, TrainedClassifier.load(run.parent_student, run.cache.root), class_names)

    @cached_property
    def classes(self) -> Int64Array:
        """The new index of each of the parent's classes, shape (num_old_classes,)."""
        return np.array([self.class_names.index(name) for name in self.student.class_names])

    @property
    def positive(self) -> int:
        """The new index of the parent's positive class."""
        return int(self.classes[self.student.rule.positive])

    @single_thread()
    def predict(self, samples: Inputs) -> Float64Array:
        """Return the probabilities of its own classes, shape (num_samples, num_old_classes)."""
        return predict_proba(self.student.model, conform(samples, self.student.spec))

    @single_thread()
    def warm_start(self, setup: StudentSetup, queries: Inputs) -> Classifier | None:
        """Return a new student with the parent's weights, if they mean the same in its model."""
        if setup.init_from is not None or not setup.model.uses_gradients:
            return None
        student = inherit_weights(self.student.model, setup, self.classes)
        if student is None or setup.model.model == "bow":  # Its weights come with their features.
            return student
        samples = queries[:MAX_VERIFIED_SAMPLES]
        probs = predict_proba(student, samples)[:, self.classes]
        expected = probs.sum(axis=1, keepdims=True) * self.predict(samples)
        return student if np.allclose(probs, expected, atol=1e-3) else None


@dataclass(frozen=True)
class Update:
    """Combines a parent with a new job into the targets of the child.

    Attributes:
        parent: The earlier student.
        job: The samples and noise of the new job alone.
        queries: The samples that the job's teachers predict.
        first_probs: The job's first probabilities for them, shape (num_queries, num_classes).
        seed: Seed of the run.
    """

    parent: Parent
    job: Experience
    queries: Inputs
    first_probs: Float64Array
    seed: int

    @cached_property
    def before(self) -> Experience:
        """The parent's experience. If it is unknown, each class counts as the job's largest."""
        names = self.parent.student.class_names
        saved = Experience.load(self.parent.run.parent_student)
        if saved is None:
            count, effective = (float(each.max()) for each in self.job.arrays([*self.job.counts]))
            return Experience(dict.fromkeys(names, count), dict.fromkeys(names, effective))
        return saved

    def weights(self, *, is_validated: bool) -> Float64Array:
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

    def teach(
        self,
        probs: Float64Array,
        weights: Float64Array | None = None,
        opinion: Opinion | None = None,
        num_rows: int | None = None,
    ) -> tuple[Replay, Float64Array]:
        """Return the samples to replay, and the soft labels of the queries and then of those.

        Samples that stand in for rows that are gone get the parent's own probabilities. The job
        knows about the others, so they are treated like queries, if its opinion on them is known.

        Args:
            probs: The job's soft labels for the queries, shape (num_queries, num_classes).
            weights: The result of :meth:`weights`, or None to keep ``probs``.
            opinion: The job's model, if there is one.
            num_rows: The number of queries that the student trains on, if not all.
        """
        evidence = self._fit_evidence(probs)
        if weights is not None:
            probs = self._pool(self._logits + self._gained @ evidence, probs, weights)
        rows = self._choose_rows(num_rows or len(probs), only_gone=opinion is None)
        samples = self._memory[rows]
        if not len(rows):
            return Replay(samples), probs
        gained = gained_features(samples, self.queries, self.parent.student.spec)
        logits = np.log(smooth_probs(self._memory_probs[rows])) + gained @ evidence
        replayed = np.zeros((len(rows), probs.shape[1]))
        replayed[:, self.parent.classes] = softmax(logits)
        if opinion is not None and weights is not None:
            pooled = self._pool(logits, opinion(samples), weights)
            replayed = np.where(self._is_gone[rows, None], replayed, pooled)
        return Replay(samples), np.concatenate([probs, smooth_probs(replayed)])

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
        coverage = 1 - self._shrunk_away
        targets = np.log(old) - np.average(np.log(old), axis=1, weights=coverage, keepdims=True)
        design = np.hstack([self._gained, self._logits, np.ones((len(old), 1))])
        gram = (design.T * mass) @ design + np.eye(design.shape[1])
        return np.asarray(np.linalg.solve(gram, (design.T * mass) @ targets)[:dim] * coverage)

    @property
    def _shrunk_away(self) -> Float64Array:
        """Nearly 1 for an old class of which the job has no samples, and otherwise nearly 0."""
        now, _ = self.job.arrays(self.parent.student.class_names)
        return np.asarray(1 / (1 + now))

    def _choose_rows(self, num_rows: int, *, only_gone: bool) -> Int64Array:
        """Select replayed samples in the proportion of the parent's rows to the job's."""
        candidates = np.flatnonzero(self._is_gone | (not only_gone))
        if not len(candidates):
            return candidates
        before, effective = (n.sum() for n in self.before.arrays(list(self.before.counts)))
        now, now_effective = (n.sum() for n in self.job.arrays(list(self.job.counts)))
        # A noisy parent's rows count less, but a noisy job must still get its new classes across.
        ratio = min(before / now, effective / now_effective) * len(candidates) / len(self._memory)
        return np.resize(candidates, round(min(ratio, MAX_REPLAY_RATIO) * num_rows))

    @cached_property
    def _memory(self) -> Inputs:
        """Samples like the parent's data with the child's inputs, in a random order."""
        rng = make_rng(self.seed, "server", 0, "replay")
        spec = self.parent.student.spec
        file = self.parent.run.parent_samples
        if file.is_file():
            samples = load_dataset(file)["inputs"]
            samples = samples[rng.permutation(len(samples))]
        if not file.is_file() or type(samples) is not type(self.queries):
            counts, _ = self.before.arrays(self.parent.student.class_names)
            labels = inverse_cdf(counts, rng.random(len(self.queries)))
            own = conform(self.queries, spec)
            samples = rebuild_samples(self.parent.student, self.parent.predict, own, labels, rng)
        if not len(samples):
            return self.queries[:0]
        filler = None
        if isinstance(self.queries, TableRows):
            filler = self.queries[self._donors(samples, rng)]
        return conform(samples, InputSpec.of(self.queries), filler)

    def _donors(self, samples: Inputs, rng: np.random.Generator) -> Int64Array:
        """Pick a query of each sample's class, from which it gets the columns that it lacks."""
        labels = self.parent.classes[_draw_labels(self.parent.predict(samples), rng)]
        donors = np.empty(len(samples), np.int64)
        for label in np.unique(labels):
            rows = np.flatnonzero(labels == label)
            donors[rows] = inverse_cdf(self.first_probs[:, label], rng.random(len(rows)))
        return donors

    @cached_property
    def _memory_probs(self) -> Float64Array:
        return self.parent.predict(self._memory)

    @cached_property
    def _is_gone(self) -> BoolArray:
        """Which samples of the memory stand in for rows that the job lacks, (num_samples,)."""
        if not len(self._memory):
            return np.zeros(0, bool)
        rng = make_rng(self.seed, "server", 0, "gone")
        labels = _draw_labels(self._memory_probs, rng)
        return np.asarray(rng.random(len(labels)) < self.before.fraction_gone(self.job)[labels])

    def save(self, run: RunDirectory, students: Sequence[str]) -> None:
        """Record what the child's own children will need, for the students with these keys."""
        after = self.before.followed_by(self.job)
        for key in students:
            after.save(run.student(key))
        # The job's queries and the samples that are gone, in the proportion of their rows.
        share = min(sum(self.job.counts.values()) / max(sum(after.counts.values()), 1), 1)
        size = max(len(self.queries), len(self._memory))
        gone = np.flatnonzero(self._is_gone)[: round((1 - share) * size)]
        count = round(len(gone) * share / (1 - share)) if len(gone) else size
        rows = make_rng(self.seed, "server", 0, "memory").permutation(len(self.queries))[:count]
        write_dataset(run.memory, self.queries[rows].concat([self._memory[gone]]), compact=True)


def _draw_labels(probs: Float64Array, rng: np.random.Generator) -> Int64Array:
    """Draw a class from each row of ``probs``, shape (num_samples, num_classes)."""
    return np.asarray((probs.cumsum(axis=1)[:, :-1] < rng.random((len(probs), 1))).sum(axis=1))

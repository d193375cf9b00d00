"""The samples that an update replays in place of the parent's data. They stay on the server.

The queries resemble only the new data. A student that learned on them alone would forget whatever
those lack, such as a class or a site. So it also rehearses samples like the parent's, as in
generative replay (Shin et al., 2017).

The server knows a new class only from noisy queries. A student would tell those from replayed
samples by their noise, and then take real rows of that class for old ones. With new classes, the
samples therefore join the job earlier, as *stand-ins* in the statistics and the rounds. All
classes' queries then have the same noise, and real rows place the border.
"""

from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.ensemble import smooth_probs
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import load_dataset
from fedkd.data.types.table import TableRows
from fedkd.generators.base import inverse_cdf
from fedkd.students.parent.columns import conform
from fedkd.students.parent.experience import Experience
from fedkd.students.parent.rebuild import rebuild_samples
from fedkd.students.parent.student import Parent

MAX_STAND_IN_RATIO = 4.0  # per row of the job. It bounds the server's time in each round.


@dataclass(frozen=True)
class Memory:
    """Samples like a parent's data, with the child's inputs and in a random order.

    Attributes:
        before: The parent's experience.
        job: The samples and noise of the new job's clients.
        samples: Those that the parent was distilled on, or else rebuilt ones.
        is_rebuilt: Which of the two.
        probs: The parent's probabilities, shape (num_samples, num_old_classes).
        labels: One of the child's classes, drawn from those, shape (num_samples,).
        is_gone: Which samples stand for rows that the job lacks, shape (num_samples,).
        joined: The indices of the stand-ins, shape (count,).
    """

    before: Experience
    job: Experience
    samples: Inputs
    is_rebuilt: bool
    probs: Float64Array
    labels: Int64Array
    is_gone: BoolArray
    joined: Int64Array = field(default_factory=lambda: np.zeros(0, np.int64))

    @classmethod
    def recall(
        cls, parent: Parent, job: Experience, queries: Inputs, probs: Float64Array, seed: int
    ) -> Self:
        """Load or rebuild a parent's samples, and choose those that the job lacks.

        Args:
            parent: The earlier student.
            job: The samples and noise of the new job's clients.
            queries: The samples that the job's teachers predict.
            probs: The job's probabilities for them, shape (num_queries, num_classes).
            seed: Seed of the run.
        """
        rng = make_rng(seed, "server", 0, "replay")
        student = parent.student
        before = Experience.load(parent.run.parent_student) or job.as_largest(student.class_names)
        file = parent.run.parent_samples
        samples = load_dataset(file)["inputs"] if file.is_file() else None
        if is_rebuilt := type(samples) is not type(queries):
            counts, _ = before.arrays(student.class_names)
            labels = inverse_cdf(counts, rng.random(len(queries)))
            readable = conform(queries, student.spec)
            mass = probs[:, parent.classes].sum(axis=1)
            samples = rebuild_samples(
                student, parent.predict, readable, labels, old_mass=mass, rng=rng
            )
        else:
            assert samples is not None
            samples = samples[rng.permutation(len(samples))]
        own = np.zeros((0, len(parent.classes)))
        if len(samples):
            filler = None
            if isinstance(queries, TableRows):
                filler = queries[_choose_donors(parent, job, samples, probs, rng)]
            samples = conform(samples, InputSpec.of(queries), filler)
            own = parent.predict(samples)
        else:
            samples = queries[:0]
        labels = _draw_labels(own, make_rng(seed, "server", 0, "labels"))
        draws = make_rng(seed, "server", 0, "gone").random(len(labels))
        is_gone = draws < before.fraction_gone(job)[labels]
        return cls(before, job, samples, is_rebuilt, own, parent.classes[labels], is_gone)

    def choose(self, num_rows: int, limit: float, *, only_gone: bool) -> Int64Array:
        """Return the indices of the samples to replay, shape (count,).

        Args:
            num_rows: The number of the job's rows or queries beside them.
            limit: The most samples for each of those.
            only_gone: Whether to leave out those whose rows the job has too.
        """
        is_candidate = self.is_gone | (not only_gone)
        if not is_candidate.any():
            return np.zeros(0, np.int64)
        before, effective = (n.sum() for n in self.before.arrays(list(self.before.counts)))
        own = self.job.arrays(list(self.job.counts))
        now, now_effective = (n.sum() + len(self.joined) for n in own)
        # A noisy parent's rows count less, but a noisy job must still get its new classes across.
        ratio = min(before / now, effective / now_effective) * is_candidate.mean()
        return np.resize(np.flatnonzero(is_candidate), round(min(ratio, limit) * num_rows))

    def join(self) -> Self:
        """Return this memory with a stand-in for each row that is gone."""
        size = round(sum(self.job.counts.values()))
        return replace(self, joined=self.choose(size, MAX_STAND_IN_RATIO, only_gone=True))

    @property
    def stand_ins(self) -> Samples:
        """The labeled samples that take part in the job, like those of one more site."""
        return Samples.of(self.samples[self.joined], self.labels[self.joined])


def _choose_donors(
    parent: Parent, job: Experience, samples: Inputs, probs: Float64Array, rng: np.random.Generator
) -> Int64Array:
    """Pick a query of each sample's class, from which it gets the columns that it lacks.

    The queries of a class that the job hardly has are noise, so any query then serves better.
    """
    counts, effective = job.arrays(parent.class_names)
    signal = effective / (1 + counts)
    weights = signal * smooth_probs(probs.T).T + (1 - signal) / len(probs)
    labels = parent.classes[_draw_labels(parent.predict(samples), rng)]
    donors = np.empty(len(samples), np.int64)
    for label in np.unique(labels):
        rows = np.flatnonzero(labels == label)
        donors[rows] = inverse_cdf(weights[:, label], rng.random(len(rows)))
    return donors


def _draw_labels(probs: Float64Array, rng: np.random.Generator) -> Int64Array:
    """Draw a class from each row of ``probs``, shape (num_samples, num_classes)."""
    return np.asarray((probs.cumsum(axis=1)[:, :-1] < rng.random((len(probs), 1))).sum(axis=1))

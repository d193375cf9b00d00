"""How much a student has learned about each class, from which its weight as a parent follows."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import write_json
from fedkd._utils.model_records import read_record
from fedkd.federation.privacy.guarantee import Guarantee, guarantees_by_client, weakest_guarantee
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators.embeddings import EFFECTIVE_DIM
from fedkd.models.serialization import EXPERIENCE_FILE
from fedkd.results.stored_settings import read_scenario_values

_MIN_COUNT = 1e-6  # avoids 0 / 0 for a class without samples


@dataclass(frozen=True)
class Experience:
    """The samples behind a student. They are estimated from releases, so they reveal nothing more.

    Attributes:
        counts: The number of samples of each class, by name.
        effective: The number of samples without DP noise that would have taught as much.
        clients: The size of each client of the student's own job by name, as far as it is known.
    """

    counts: Mapping[str, float]
    effective: Mapping[str, float]
    clients: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def of(
        cls, counts: Mapping[str, float], noise: float, clients: Mapping[str, int] | None = None
    ) -> Self:
        """Describe one job, whose sums have this ``noise`` relative to their sensitivity.

        The mean of n unit vectors has a sampling variance of about 1 / n. Noise of σ in each of the
        d values of their sum adds d σ² / n², which leaves the precision of n² / (n + d σ²) samples.

        Example:
            >>> Experience.of({"rare": 100, "common": 900}, noise=1.0).effective
            {'rare': 50.0, 'common': 810.0}
        """
        variance = EFFECTIVE_DIM * noise**2
        effective = {name: n**2 / max(n + variance, _MIN_COUNT) for name, n in counts.items()}
        return cls(counts, effective, clients or {})

    @classmethod
    def load(cls, student: Path) -> Self | None:
        """Read the record of a saved student. Only one that has a parent has it."""
        return read_record(student / EXPERIENCE_FILE, cls._parse)

    @classmethod
    def _parse(cls, content: dict[str, Any]) -> Self:
        parts = ({k: float(n) for k, n in content[key].items()} for key in ("counts", "effective"))
        return cls(next(parts), next(parts), {k: int(n) for k, n in content["clients"].items()})

    def save(self, student: Path) -> None:
        """Write the record to a student's directory."""
        write_json(student / EXPERIENCE_FILE, asdict(self))

    def arrays(self, class_names: Sequence[str]) -> tuple[Float64Array, Float64Array]:
        """Return ``counts`` and ``effective`` of these classes, shape (num_classes,)."""
        counts = np.array([self.counts.get(name, 0.0) for name in class_names])
        effective = np.array([self.effective.get(name, 0.0) for name in class_names])
        return counts.clip(_MIN_COUNT), effective.clip(_MIN_COUNT)

    def as_largest(self, class_names: Sequence[str]) -> Experience:
        """Return a guess for an unknown parent: each of its classes is like this job's largest."""
        count, effective = (float(each.max()) for each in self.arrays([*self.counts]))
        return Experience(dict.fromkeys(class_names, count), dict.fromkeys(class_names, effective))

    def fraction_gone(self, job: Experience) -> Float64Array:
        """Return the fraction of each class's samples that a later job lacks, (num_classes,).

        The server cannot tell whose rows they are, so it counts only those that must be gone: the
        rows of clients that have left, or else those by which a class has shrunk.
        """
        before, _ = self.arrays(list(self.counts))
        now, _ = job.arrays(list(self.counts))
        # Counts are noisy, so a class has only shrunk by what exceeds the error of a Poisson count.
        shrunk: Float64Array = (before - now - np.sqrt(now)).clip(0) / before
        left = sum(size for name, size in self.clients.items() if name not in job.clients)
        return np.maximum(shrunk, left / max(sum(self.clients.values()), 1))

    def followed_by(self, job: Experience) -> Experience:
        """Return the experience of a child that has also learned from ``job``.

        Rows that both jobs may have had count once, but the two draws of noise are independent.
        """
        gone = dict(zip(self.counts, self.fraction_gone(job).tolist(), strict=True))
        counts = {}
        effective = {}
        for name, count in job.counts.items():
            before = self.counts.get(name, 0.0)
            counts[name] = max(before, count + gone.get(name, 0.0) * before)
            effective[name] = min(counts[name], self.effective.get(name, 0.0) + job.effective[name])
        return Experience(counts, effective, job.clients)


def job_experience(
    run: RunDirectory, frequencies: Float64Array, size: int, clients: Mapping[str, int]
) -> Experience:
    """Describe a run's own job.

    Args:
        run: The run, whose clients have sent their first releases.
        frequencies: The relative sizes of its classes, shape (num_classes,).
        size: The number of samples behind them.
        clients: The sizes of the clients that have replied.
    """
    manifest = run.read_manifest()
    counts = (size * frequencies / frequencies.sum()).tolist()
    # A client that is only unreachable has not left, so a resumed run gets the same targets.
    sizes = {**dict.fromkeys(manifest.clients, 0), **clients}
    return Experience.of(
        dict(zip(manifest.class_names, counts, strict=True)), run_noise(run), sizes
    )


def noise_of(guarantee: Guarantee, num_draws: int) -> float:
    """Return the noise in a sum of ``num_draws`` Gaussian mechanisms, relative to the sensitivity.

    Only the ratio of two jobs' noise matters, so the classical bound is close enough (Dwork and
    Roth, 2014, Theorem A.1).
    """
    if not (guarantee.unit and guarantee.epsilon and guarantee.delta):
        return 0.0
    return math.sqrt(2 * num_draws * math.log(1.25 / guarantee.delta)) / guarantee.epsilon


def run_noise(run: RunDirectory) -> float:
    """Return the DP noise in the sum of a run's releases, relative to the sensitivity, or 0."""
    guarantees = guarantees_by_client(run.records("ledger"))
    protected = [guarantee for guarantee in guarantees.values() if guarantee.unit]
    if not protected:
        return 0.0
    weakest = weakest_guarantee(protected)
    privacy = read_scenario_values(run.scenario).get("privacy", {})
    # A deployed client's ledger has the running total of all its jobs.
    own = Guarantee(weakest.unit, weakest.delta, privacy.get("epsilon", weakest.epsilon))
    return noise_of(own, 1 if privacy.get("secure_aggregation") else len(protected))

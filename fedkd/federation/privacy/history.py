"""A deployed client's job history and peers, reconstructed from its ledger.

DP accounts for any number of jobs. Nothing bounds what two jobs reveal if one of them lacks it:
their difference can be one client's term of a secure sum or one record, and their mean has less of
the noise that hides small counts. There is thus one rule: **two jobs use the same data only if both
have DP, or if the operator approved one in view of the other.**

All data of one privacy budget counts as the same, so no decision depends on private values.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, NotRequired, TypedDict

from fedkd.errors import PolicyError
from fedkd.federation.privacy.guarantee import UNPROTECTED, get_privacy_unit

UNKNOWN_JOB = "unknown"  # stands for the jobs in lost entries


class JobScope(TypedDict):
    """The scope of an approval. It stays in the ledger after the job's files are deleted.

    Attributes:
        has_dp: Whether DP accounts for all releases of this client, and of those it is summed with.
        secure: Whether the job has secure aggregation.
        clients: The invited clients.
        data_version: Number of the client's data version.
        combined_with: The other jobs that the operator was warned of. Empty if automatic.
        shares_noise: Present if the client may add only a share of a table's noise without DP.
    """

    has_dp: bool
    secure: bool
    clients: list[str]
    data_version: int
    combined_with: list[str]
    shares_noise: NotRequired[bool]


@dataclass
class JobRecord:
    """The ledger's record of one job.

    Attributes:
        scope: That of its latest approval, or None if fedkd 0.3 or earlier approved it.
        has_dp: False if an approval or a reply shows otherwise.
        secure: Whether the job has secure aggregation.
        shares_noise: Whether any of its approvals has let the client share a table's noise.
        participants: The clients that masked its latest secure sum.
        survivors: Those whose sum this client agreed to unmask. The server need not ask it to.
    """

    scope: JobScope | None = None
    has_dp: bool = True
    secure: bool = False
    shares_noise: bool = False
    participants: list[str] = field(default_factory=list)
    survivors: list[str] = field(default_factory=list)

    @property
    def clients(self) -> list[str]:
        """The smallest group that is known to include all who contributed, or none if unknown."""
        return self.survivors or self.participants or (self.scope["clients"] if self.scope else [])

    def was_combined_with(self, job: str) -> bool:
        """Return whether the operator approved this job in view of another."""
        return self.scope is not None and job in self.scope["combined_with"]


@dataclass
class JobHistory:
    """The jobs in a deployed client's ledger.

    Attributes:
        jobs: Every job that was approved or answered, by ID.
        answered: Those that got a reply about the current data.

    Example:
        >>> history = JobHistory({"a": JobRecord(has_dp=False), "b": JobRecord()}, {"a", "b"})
        >>> history.combinable(history.answered, has_dp=True)
        ['a']
    """

    jobs: dict[str, JobRecord] = field(default_factory=dict)
    answered: set[str] = field(default_factory=set)
    _ever_answered: set[str] = field(default_factory=set)

    def add(self, entry: Mapping[str, Any], *, follows_gap: bool = False) -> None:
        """Read the ledger's next entry. It ``follows_gap`` if entries before it are lost."""
        if "opening_totals" in entry:
            self._start_budget(entry, follows_gap=follows_gap)
        elif "scope" in entry.get("decision", ()):
            self._approve(entry["decision"]["job"], entry["decision"]["scope"])
        elif entry.get("run"):
            self._answer(entry["run"].partition("/")[0], entry)

    def record(self, job: str) -> JobRecord:
        """Return a job's record, which may be empty."""
        return self.jobs.get(job, JobRecord())

    def combinable(self, jobs: Collection[str], *, has_dp: bool) -> list[str]:
        """Return those of ``jobs`` that no epsilon covers together with a job that ``has_dp``."""
        return sorted(job for job in jobs if not (has_dp and self.record(job).has_dp))

    def unreviewed(self, job: str, others: Collection[str], *, has_dp: bool) -> list[str]:
        """Return the other jobs that are :meth:`combinable` with one, unknown to the operator."""
        own = self.record(job)
        return [
            other
            for other in self.combinable({*others} - {job}, has_dp=has_dp and own.has_dp)
            if not (own.was_combined_with(other) or self.record(other).was_combined_with(job))
        ]

    def _approve(self, job: str, scope: JobScope) -> None:
        record = self.jobs.setdefault(job, JobRecord())
        was_exact = job in self._ever_answered and not record.has_dp
        record.scope = scope
        record.has_dp = scope["has_dp"] and not was_exact
        record.secure = scope["secure"]
        record.shares_noise |= scope.get("shares_noise", False)

    def _answer(self, job: str, entry: Mapping[str, Any]) -> None:
        self.answered.add(job)
        self._ever_answered.add(job)
        record = self.jobs.setdefault(job, JobRecord())
        is_masked = "masked" in entry["arrays"]
        # An earlier version recorded the peers' DP only if they shared the noise.
        may_hide_exact = is_masked and not (record.scope or "num_honest" in entry["parameters"])
        if may_hide_exact or get_privacy_unit(entry) == UNPROTECTED:
            record.has_dp = False
        record.secure |= is_masked
        record.participants = entry.get("participants", record.participants)
        record.survivors = entry.get("survivors", record.survivors)

    def _start_budget(self, entry: Mapping[str, Any], *, follows_gap: bool) -> None:
        """Forget the answered jobs only if the hashes of their samples prove the data to be new."""
        units = entry["opening_totals"]["units"]
        if not (units or entry.get("unverified")):
            self.answered = set()
            return
        if follows_gap:
            lost = self.jobs.setdefault(UNKNOWN_JOB, JobRecord())
            lost.has_dp &= bool(units) and UNPROTECTED not in units
            self._ever_answered.add(UNKNOWN_JOB)
        self.answered = set(self._ever_answered)


def refuse_combination(earlier: Collection[str]) -> None:
    """Raise :class:`PolicyError` if there are ``earlier`` jobs that only an operator can add to."""
    if earlier:
        raise PolicyError(
            "This client has answered job $value on the same data. Unless both have DP, two jobs "
            "can be subtracted or averaged, so this one needs the operator's approval.",
            value=min(earlier),
            code="combinable_jobs",
            hint="`fedkd deploy review DIR JOB` says what the two could reveal together.",
        )

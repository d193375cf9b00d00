"""Start a job from the students of an earlier one."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from fedkd.app.deploy.status import JobStatus
from fedkd.app.deploy.students.listing import student_dirs
from fedkd.app.prepare.parent import SavedParent
from fedkd.app.scenario.config import AnyScenario
from fedkd.app.scenario.parent import parent_error
from fedkd.federation.protocol.job import Job


@dataclass(frozen=True)
class ParentJob:
    """A completed job on the server. Each seed of a new job continues the same seed of it.

    Attributes:
        id: The job's ID.
        students: Each seed's student.
    """

    id: str
    students: Mapping[int, SavedParent]

    @classmethod
    def read(cls, folder: Path, status: JobStatus) -> Self:
        """Read a job in a server's directory. Raise ``FedkdError`` unless it has students."""
        found = student_dirs(folder, status)
        return cls(status.id, {int(seed): SavedParent(path) for seed, path in found.items()})

    def adopt(self, job: Job, scenario: AnyScenario) -> Job:
        """Return a job with its ancestors, or raise ``FedkdError`` if it cannot start from here."""
        if not job.public.keys() <= self.students.keys():
            message = f"$key is $value, but job {self.id} has {list(self.students)}."
            hint = "Use the same value, or omit --from."
            raise parent_error(message, "seeds", list(job.public), hint)
        for seed, public in job.public.items():
            self.students[seed].check(scenario, public.class_names, public.transfer)
        ancestors = tuple(ancestor.job for ancestor in self.students[min(job.public)].ancestors)
        return Job(**dict(job) | {"ancestors": ancestors})

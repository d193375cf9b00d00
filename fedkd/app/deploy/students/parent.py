"""Start a job from the students of an earlier one."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from fedkd.app.deploy.status import JobStatus
from fedkd.app.deploy.students.listing import student_dirs
from fedkd.app.report.model_cards import describe_ancestor
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.data.types.spec import InputSpec
from fedkd.errors import DeployError
from fedkd.federation.ancestors import Ancestor, read_ancestors, write_ancestors
from fedkd.federation.protocol.job import Job
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.saved_classifier import load_class_names, load_classifier
from fedkd.results.seed_result import read_result


@dataclass(frozen=True)
class ParentJob:
    """A completed job on the server. Each seed of a new job continues the same seed of it.

    Attributes:
        id: The job's ID.
        students: The directory of each seed's student.
        ancestors: For each seed, this job and then its own ancestors.
    """

    id: str
    students: Mapping[int, Path]
    ancestors: Mapping[int, list[Ancestor]]

    @classmethod
    def read(cls, folder: Path, status: JobStatus) -> Self:
        """Read a job in a server's directory. Raise ``FedkdError`` without a student or ledger."""
        students = {int(seed): path for seed, path in student_dirs(folder, status).items()}
        ancestors = {}
        for seed, student in students.items():
            run = RunDirectory(student.parent)
            ancestors[seed] = [describe_ancestor(status.id, read_result(run)), *read_ancestors(run)]
        return cls(status.id, students, ancestors)

    def adopt(self, job: Job, scenario: AnyScenario) -> Job:
        """Return a job with its ancestors, or raise ``FedkdError`` if it cannot start from here."""
        if not (isinstance(scenario, Scenario) and scenario.plan.has_student):
            message = "Only a job with a global classifier can start from job $value."
            raise DeployError(message, key="--from", value=self.id, hint="Omit --from.")
        if not job.public.keys() <= self.students.keys():
            raise self._mismatch("seeds", list(job.public), list(self.students))
        for seed, public in job.public.items():
            student = self.students[seed]
            load_classifier(student)  # Fail before any client has spent its budget.
            old = InputSpec.load(student)
            new = InputSpec.of(public.transfer, old.columns)
            for key, value, required in (
                ("labels.keep", list(public.class_names), list(load_class_names(student))),
                ("data.input_type", new.input_type, old.input_type),
                ("data.input_columns", list(new.columns), list(old.columns)),
            ):
                if value != required:
                    raise self._mismatch(key, value, required)
        ancestors = tuple(ancestor.job for ancestor in self.ancestors[min(job.public)])
        return Job(**dict(job) | {"ancestors": ancestors})

    def copy_to(self, run: RunDirectory, seed: int) -> None:
        """Give a run its own copy of the student, and of the ancestors' privacy statements."""
        shutil.copytree(self.students[seed], run.parent_student)
        write_ancestors(run, self.ancestors[seed])

    def _mismatch(self, key: str, value: object, required: object) -> DeployError:
        message = f"$key is $value, but job {self.id} has {required!r}."
        hint = "Use the same value, or omit --from."
        return DeployError(message, key=key, value=value, code="parent_mismatch", hint=hint)

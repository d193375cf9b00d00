"""The files of a client's pretrained teacher, to which the approval of a job is bound.

While their contents differ from the approved ones, the job counts as not approved.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from fedkd._utils.file_hashes import hash_directory, hash_file, modification_stamp
from fedkd._utils.files import read_json_or_none, write_json

TEACHER_FILES = "teacher-files.json"  # in a client's directory of a job


@dataclass(frozen=True)
class TeacherFiles:
    """The hash of each of a teacher's files and directories, by its absolute path."""

    hashes: dict[str, str]

    @classmethod
    def of(cls, paths: Iterable[Path]) -> TeacherFiles:
        """Hash the current contents. That reads only the files that were modified."""
        return cls({str(path.absolute()): _hash(path) for path in paths})

    @classmethod
    def read(cls, job: Path) -> TeacherFiles:
        """Return what was approved for a job's directory, which is nothing for other teachers."""
        return cls(read_json_or_none(job / TEACHER_FILES) or {})

    def write(self, job: Path) -> None:
        """Bind the approval in a job's directory to these contents."""
        if self.hashes or (job / TEACHER_FILES).is_file():
            write_json(job / TEACHER_FILES, self.hashes)

    def have_changed(self) -> bool:
        """Return whether any has other contents now.

        A missing path does not count, since a service in a container may find it elsewhere. Each
        step also compares the files that the teacher actually resolves to.
        """
        paths = ((Path(name), approved) for name, approved in self.hashes.items())
        return any(path.exists() and _hash(path) != approved for path, approved in paths)

    def stamp(self) -> list[int]:
        """Return numbers that change with any write, even one that restores the contents."""
        try:
            return [modification_stamp(Path(name)) for name in self.hashes]
        except OSError:  # A file is being replaced.
            return []


def _hash(path: Path) -> str:
    try:
        return hash_directory(path, "") if path.is_dir() else hash_file(path)
    except OSError:  # It is being replaced, and so equals nothing that was approved.
        return ""

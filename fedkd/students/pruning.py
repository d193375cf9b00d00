"""Delete the students of past rounds, and keep what a resumed run reads in their place.

A resumed run calls the algorithm from the start, and so asks for every round's student again. It
needs only their predictions and, to recognize the steps that they were sent for, their hashes. A
deleted student's directory therefore keeps ``predictions.npz`` and a mark with that hash.
"""

from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakValueDictionary

from fedkd._utils.files import clear_directory, read_json, write_json
from fedkd.errors import ReleaseError
from fedkd.models.safe_load import weights_hash
from fedkd.pipeline.rounds import RoundStudent

PREDICTIONS_FILE = "predictions.npz"  # a student's probabilities on the test set
_MARK_FILE = "pruned.json"


def prune_student(folder: Path) -> None:
    """Delete a saved student. The mark comes first, so that no half-deleted one is ever loaded."""
    if not is_pruned(folder):
        write_json(folder / _MARK_FILE, weights_hash(folder))
    clear_directory(folder, keep=(_MARK_FILE, PREDICTIONS_FILE))


def is_pruned(folder: Path | None) -> bool:
    """Return whether there was a student in ``folder``, whose weights have been deleted."""
    return folder is not None and (folder / _MARK_FILE).is_file()


def student_hash(folder: Path) -> str:
    """Return the hash by which requests name a student, even if it has been deleted."""
    return str(read_json(folder / _MARK_FILE)) if is_pruned(folder) else weights_hash(folder)


def require_weights(folder: Path | None) -> None:
    """Raise ``ReleaseError`` if the student in ``folder`` has been deleted."""
    if is_pruned(folder):
        raise ReleaseError(
            "The student in $value was deleted, because the algorithm no longer referred to it.",
            value=str(folder),
            code="pruned",
            hint="Keep the `RoundStudent` itself, not a copy, for as long as you may need it. Give "
            "each new student its own index.",
        )


@dataclass
class RoundStudents:
    """The intermediate students of a run, each of which is kept while the algorithm refers to it.

    Only the algorithm knows whether it may still send an earlier student, continue from it or
    select it in the end. It can do none of these once it has dropped the ``RoundStudent``, which a
    weak reference shows. The first student is always kept.
    """

    _folders: list[Path] = field(default_factory=list)
    _pruned: set[Path] = field(default_factory=set)
    _referenced: WeakValueDictionary[int, RoundStudent] = field(default_factory=WeakValueDictionary)

    def add(self, student: RoundStudent) -> RoundStudent:
        """Register a student that the algorithm is about to get, and return it."""
        self._folders.append(student.folder)
        self._referenced[id(student)] = student
        return student

    def prune(self, keep: Path | None = None) -> None:
        """Delete the unreferenced students, except the first and ``keep``, which is trained next.

        Raises:
            ReleaseError: If ``keep`` has been deleted, as when an algorithm reuses a round's index.
        """
        if keep in self._pruned:
            require_weights(keep)
        needed = {*self._folders[:1], keep, *(s.folder for s in self._referenced.values())}
        for folder in set(self._folders) - needed:
            prune_student(folder)
            self._pruned.add(folder)
        self._folders = [folder for folder in self._folders if folder in needed]

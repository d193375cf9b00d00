"""Turn the ``parent`` of ``fedkd.fit`` into the path that a scenario names."""

from os import PathLike
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from fedkd._utils.file_hashes import hash_files
from fedkd._utils.files import list_files
from fedkd._utils.permissions import make_private_store
from fedkd.app.binding.python_data import snapshot_dir, subtable
from fedkd.app.infer.inheritance import NO_PARENT, Inheritance
from fedkd.app.prepare.parent import SavedParent
from fedkd.app.run.run_result import RunResults
from fedkd.app.scenario.parent import pin_parent
from fedkd.cache.keys import digest
from fedkd.errors import ArgumentTypeError


def read_parent(parent: Any, changes: dict[str, Any]) -> tuple[str | None, Inheritance]:
    """Return the directory of any parent, and what the new student takes over from it.

    Args:
        parent: The argument of ``fit``.
        changes: Its overrides, in which ``run.parent`` takes precedence.

    Raises:
        TypeError: If it is no result, student or path.
        FedkdError: If the directory has no complete classifier.
    """
    parent = subtable(changes, "run").get("parent", parent)
    if parent is None:
        return None, NO_PARENT
    path = _locate(parent, snapshot_dir(changes))
    return path, SavedParent.at(path).inheritance


def _locate(parent: Any, snapshots: Path) -> str:
    """Return the directory of a result, run or student. One in memory is saved in ``snapshots``."""
    from fedkd.distillation.classifier import TrainedClassifier  # noqa: PLC0415  # slow import

    if isinstance(parent, RunResults):
        parent = parent.seeds[0].root if len(parent.seeds) == 1 else parent.folder
    if isinstance(parent, str | PathLike):
        return pin_parent(str(Path(parent)))
    if not isinstance(parent, TrainedClassifier):
        message = "$key must be a result, a classifier's student or a directory, not $value."
        hint = "Pass a model from another library as one of the `teachers`."
        raise ArgumentTypeError(message, key="parent", value=type(parent).__name__, hint=hint)
    make_private_store(snapshots)
    with TemporaryDirectory(prefix=".", dir=snapshots) as name:
        staged = Path(name, "student")
        parent.save(staged)
        folder = snapshots / digest(hash_files(list_files([staged]), name))[:16] / staged.name
        if not folder.is_dir():
            folder.parent.mkdir(exist_ok=True)
            staged.rename(folder)
    return str(folder)

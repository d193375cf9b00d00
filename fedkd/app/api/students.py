"""Load a trained student, without importing the simulator."""

from collections.abc import Iterable
from pathlib import Path

from fedkd._utils.garbage_collection import rare_collections
from fedkd._utils.plugins import load_plugins
from fedkd.app.run.saved_students import find_student_dir, read_student
from fedkd.models.student import Student


@rare_collections()
def load_student(
    folder: str | Path, method: str | None = None, *, plugins: Iterable[str | Path] = ()
) -> Student:
    """Load a trained student.

    Args:
        folder: Directory of a saved student, or of a run, in which case its first seed is used.
            ``runs/NAME`` means the run that you last ran.
        method: Method whose student to load from a run. Defaults to the scenario's first method.
        plugins: Python files that register module factories or define model types.

    Returns:
        A :class:`TrainedClassifier` or a topic model, with ``predict`` and ``predict_proba``.

    Raises:
        ModelError: If the student does not exist or its directory is incomplete.

    Example:
        >>> from tempfile import TemporaryDirectory
        >>> import numpy as np
        >>> from fedkd import distill
        >>> texts, probs = ["poor", "fine"] * 10, np.tile(np.eye(2), (10, 1))
        >>> with TemporaryDirectory() as folder:
        ...     distill([probs], texts, class_names=["no", "yes"]).save(f"{folder}/student")
        ...     load_student(f"{folder}/student").predict(["fine"]).tolist()
        ['yes']
    """
    load_plugins(plugins)
    student = find_student_dir(Path(folder).absolute(), method)
    return read_student(student)

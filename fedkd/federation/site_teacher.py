"""A client's brought teacher, as every step, baseline and personalization of a run gets it."""

from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.permissions import make_private_dir
from fedkd._utils.session import current_session
from fedkd.cache.keys import digest
from fedkd.federation.client_config import ClientConfig
from fedkd.federation.run_directory import NESTING_FILE
from fedkd.models import parse_teacher
from fedkd.models.teachers.base import PretrainedTeacher


def site_nesting(folder: Path, config: ClientConfig) -> Int64Array:
    """Return a client's row of the nesting: as it came with the student, or else as declared."""
    if (folder / NESTING_FILE).is_file():
        return np.asarray(np.load(folder / NESTING_FILE), np.int64)
    teacher = parse_teacher(config.teacher, "teacher")
    if not isinstance(teacher, PretrainedTeacher):
        return np.full(len(config.class_names), -1)
    return teacher.at_site(table=config.class_table).nesting(config.class_names)


def site_teacher(
    folder: Path, config: ClientConfig, cache_dir: Path | None
) -> PretrainedTeacher | None:
    """Return the teacher of the client in ``folder``, or None if the run trains it.

    A function's answers are kept in ``cache_dir``, under the run's code version. A deployed client
    has none, and keeps them for the seeds of one job and one version of the function's file.
    """
    teacher = parse_teacher(config.teacher, "teacher")
    if not isinstance(teacher, PretrainedTeacher):
        return None
    from fedkd.models.teachers.site import load_site_teacher  # noqa: PLC0415  # imports pandas

    version = config.code_version
    if version is None and cache_dir and not teacher.is_local:
        version = digest([str(folder.parent), list(teacher.files())])
        if not cache_dir.exists():
            make_private_dir(cache_dir)
    public = (folder / config.public_dir).resolve()
    answers = {"code_version": version, "cache_dir": cache_dir, "stores": current_session().answers}
    return load_site_teacher(teacher, folder, public, table=config.class_table, **answers)

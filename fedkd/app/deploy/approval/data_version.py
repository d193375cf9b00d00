"""Versions of a client's private data, which only its operator advances.

Teachers and releases are reused by version number. File hashes only serve to stop a client whose
files were edited without a refresh from approving jobs with an outdated teacher.
"""

import shutil
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path
from typing import NamedTuple

from fedkd._utils.file_hashes import hash_directory, hash_file
from fedkd._utils.files import list_files, read_json, read_json_or_none, write_json
from fedkd._utils.locks import file_lock
from fedkd._utils.plugins import load_plugins
from fedkd.app.deploy.approval.label_order import check_label_order, count_moved_rows
from fedkd.data.schema import DataSchema
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DataError
from fedkd.federation.agreement import AGREEMENT_FILE
from fedkd.federation.client_config import CLIENT_CONFIG_FILE
from fedkd.federation.client_settings import ClientSettings
from fedkd.federation.decision_entries import operator_identity, record_revocation
from fedkd.federation.deployment_settings import CLIENT_CACHE_DIR, STATE_DIR, read_client_settings
from fedkd.federation.privacy.budget import LOCK_FILE
from fedkd.federation.privacy.ledger import DECISION_KIND, LEDGER_FILE, iter_entries
from fedkd.models import is_pretrained, parse_teacher
from fedkd.models.spec import ModelSpec
from fedkd.models.teachers.base import PretrainedTeacher

VERSION_FILE = "data-version.json"
DATA_DIR = "data"
TEACHERS_DIR = "teachers"


class DataVersion(NamedTuple):
    """One version of a client's private data.

    Attributes:
        number: Its number, from 1.
        hash: The local hash of its files and of the settings that they are read with.
        classes: The classes that its labels are read with: the declared ones, or the last job's.
    """

    number: int
    hash: str
    classes: tuple[str, ...]


def load_settings(folder: Path) -> ClientSettings:
    """Read ``client.toml``, import its plugins and make its schema and model paths absolute."""
    settings = read_client_settings(folder)
    if settings.data.schema_:
        file = str(folder.resolve() / Path(settings.data.schema_).expanduser())
        data = settings.data.model_copy(update={"schema_": file})
        settings = settings.model_copy(update={"data": data})
    plugins = load_plugins(folder / file for file in settings.plugins)
    teacher = settings.teacher.settings
    if isinstance(teacher.get("name"), str) and (folder / teacher["name"]).exists():
        teacher["name"] = str(folder.resolve() / teacher["name"])
        settings = settings.model_copy(update={"teacher": ModelSpec(**teacher)})
    return settings.model_copy(update={"plugins": plugins})


def current_version(folder: Path, settings: ClientSettings) -> DataVersion:
    """Return the client's data version. Declaring more classes does not start another one.

    Raises:
        DataError: If the files changed without a refresh after the client's first reply, or the
            declared classes have changed in a way that gives rows another class.
    """
    recorded = _read_version(folder)
    files = _hash_files(folder, settings)
    declared = settings.data.class_names
    actual = DataVersion(recorded.number, _hash(settings, files), declared or recorded.classes)
    if actual.hash == recorded.hash:
        return actual
    if not (recorded.number and _has_replied(folder)):
        return DataVersion(recorded.number + 1, actual.hash, declared or ())
    earlier = _earlier_classes(recorded, settings, files)
    if earlier is None:
        raise DataError(
            "The private data, its settings in client.toml or the pretrained teacher differs from "
            "data version $value.",
            value=recorded.number,
            code="inputs_changed",
            hint="Run `fedkd deploy refresh DIR` to use the new ones, or restore the old ones.",
        )
    check_label_order(folder, settings, earlier, declared or ())
    return actual


def version_for_job(folder: Path, settings: ClientSettings, classes: Sequence[str]) -> DataVersion:
    """Return the :func:`current_version` under a job with these classes, which are () for topics.

    Raises:
        DataError: Also if the client declares no classes, and the job's would move its rows.
    """
    version = current_version(folder, settings)
    if settings.data.class_names or not classes:
        return version
    if _has_replied(folder):
        check_label_order(folder, settings, version.classes, classes)
    return version._replace(classes=tuple(classes))


def has_changed(folder: Path) -> bool:
    """Return whether the client's files differ from those of its current data version."""
    try:
        return current_version(folder, load_settings(folder)).number != _read_version(folder).number
    except DataError:
        return True


def count_relabeled(folder: Path) -> int:
    """Count the rows whose labels the declared classes read differently than the last job did."""
    settings = load_settings(folder)
    declared = settings.data.class_names
    before = _read_version(folder).classes
    if not (declared and _has_replied(folder)):
        return 0
    has_own_order = len(read_json_or_none(folder / STATE_DIR / VERSION_FILE) or ()) > 2
    if not has_own_order and set(before) == set(declared):  # fedkd 0.12 leaves only a job's order.
        return 0
    return count_moved_rows(folder, settings, before, declared)


def refresh_data(folder: Path) -> int:
    """Start a new data version and return its number. The spent privacy budget still counts.

    This withdraws all approvals and deletes the old data's copy, teachers and cached features.
    """
    state = folder / STATE_DIR
    settings = load_settings(folder)
    actual = _hash(settings, _hash_files(folder, settings))
    with file_lock(state / LOCK_FILE):
        had_approvals = (state / AGREEMENT_FILE).is_file()
        (state / AGREEMENT_FILE).unlink(missing_ok=True)
        recorded = _read_version(folder)
        number = recorded.number + 1
        classes = settings.data.class_names or recorded.classes
        write_json(state / VERSION_FILE, DataVersion(number, actual, classes))
        for name in (DATA_DIR, TEACHERS_DIR, CLIENT_CACHE_DIR):
            shutil.rmtree(state / name, ignore_errors=True)
        if had_approvals:
            record_revocation(folder, f"Data version {number} started.", operator_identity())
    return number


def _read_version(folder: Path) -> DataVersion:
    state = folder / STATE_DIR
    number, recorded, *rest = read_json_or_none(state / VERSION_FILE) or (0, "", ())
    if rest:
        return DataVersion(number, recorded, tuple(rest[0]))
    # fedkd 0.12 stored no classes, but approved only jobs that had exactly the declared ones.
    runs = sorted(state.glob(f"*/*/{CLIENT_CONFIG_FILE}"), key=lambda run: run.stat().st_mtime_ns)
    lists = (read_json(run)["class_names"] for run in reversed(runs))
    return DataVersion(number, recorded, tuple(next(filter(None, lists), ())))


def _earlier_classes(
    recorded: DataVersion, settings: ClientSettings, files: Sequence[str]
) -> tuple[str, ...] | None:
    """Return the version's classes, or None if more has changed than that classes were added."""
    declared = settings.data.class_names or ()
    known = set(recorded.classes)
    if not (declared and known.issubset(declared)):
        return None
    # The client may have declared none, or under fedkd 0.12 have had another order than its job.
    for candidate in (recorded.classes, None, tuple(name for name in declared if name in known)):
        data = settings.data.model_copy(update={"class_names": candidate})
        if _hash(settings.model_copy(update={"data": data}), files) == recorded.hash:
            return candidate or recorded.classes
    return None


def _has_replied(folder: Path) -> bool:
    ledger = folder / STATE_DIR / LEDGER_FILE
    return ledger.is_file() and any(e["kind"] != DECISION_KIND for e in iter_entries(ledger))


def _hash_files(folder: Path, settings: ClientSettings) -> list[str]:
    paths = [Path(settings.data.path)] if settings.data.path else []
    with chdir(folder):
        if is_pretrained(settings.teacher.model):
            teacher = parse_teacher(settings.teacher, "teacher")
            paths += teacher.files() if isinstance(teacher, PretrainedTeacher) else ()
        hashes = sorted(map(hash_file, list_files(paths).values()))
        if settings.data.path and paths[0].is_dir():  # An image's directory is its label.
            hashes.append(hash_directory(paths[0], ""))
    # A teacher is named after its job's schema, so pinning one needs no new data version, unless
    # it declares the label column, which jobs do not.
    pinned = DataSchema.read(settings.data.schema_) if settings.data.schema_ else DataSchema()
    if (label := settings.data.label_column) in pinned.names:
        hashes.append(pinned[label].model_dump_json(exclude={"title", "description"}))
        hashes += sorted(pinned.missing_codes(pinned[label]))
    return hashes


def _hash(settings: ClientSettings, files: Sequence[str]) -> str:
    unrelated = {"path", "test", "schema_", "on_bad_cells"}
    options = settings.data.model_dump_json(exclude=unrelated, exclude_defaults=True)
    return fingerprint([options, *files])

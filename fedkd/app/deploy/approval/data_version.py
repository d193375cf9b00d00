"""Versions of a client's private data, which only its operator advances.

Teachers and releases are reused by version number. File hashes only serve to stop a client whose
files were edited without a refresh from approving jobs with an outdated teacher.
"""

from __future__ import annotations

import shutil
from contextlib import chdir
from pathlib import Path

from fedkd._utils.file_hashes import hash_directory, hash_file
from fedkd._utils.files import list_files, read_json_or_none, write_json
from fedkd._utils.locks import file_lock
from fedkd._utils.plugins import load_plugins
from fedkd.data.schema import DataSchema
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DataError
from fedkd.federation.agreement import AGREEMENT_FILE
from fedkd.federation.client_settings import ClientSettings
from fedkd.federation.decision_entries import operator_identity, record_revocation
from fedkd.federation.deployment_settings import STATE_DIR, read_client_settings
from fedkd.federation.privacy.budget import LOCK_FILE
from fedkd.federation.privacy.ledger import DECISION_KIND, LEDGER_FILE, iter_entries
from fedkd.models import is_pretrained, parse_teacher
from fedkd.models.spec import ModelSpec
from fedkd.models.teachers.base import PretrainedTeacher

VERSION_FILE = "data-version.json"
DATA_DIR = "data"
TEACHERS_DIR = "teachers"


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


def current_version(folder: Path, settings: ClientSettings) -> tuple[int, str]:
    """Return the number of the client's data version and the local hash of its files.

    Raises:
        DataError: If the files changed without a refresh, after the client's first reply.
    """
    number, recorded = read_json_or_none(folder / STATE_DIR / VERSION_FILE) or (0, "")
    actual = _hash_inputs(folder, settings)
    if number and actual != recorded and _has_replied(folder):
        raise DataError(
            "The private data or pretrained teacher differs from data version $value.",
            value=number,
            code="inputs_changed",
            hint="Run `fedkd deploy refresh DIR` to use the new files, or restore the old ones.",
        )
    return number + (actual != recorded), actual


def has_changed(folder: Path) -> bool:
    """Return whether the client's files differ from those of its current data version."""
    _, recorded = read_json_or_none(folder / STATE_DIR / VERSION_FILE) or (0, "")
    return bool(_hash_inputs(folder, load_settings(folder)) != recorded)


def refresh_data(folder: Path) -> int:
    """Start a new data version and return its number. The spent privacy budget still counts.

    This withdraws all approvals and deletes the old data's copy, teachers and cached features.
    """
    state = folder / STATE_DIR
    actual = _hash_inputs(folder, load_settings(folder))
    with file_lock(state / LOCK_FILE):
        had_approvals = (state / AGREEMENT_FILE).is_file()
        (state / AGREEMENT_FILE).unlink(missing_ok=True)
        number: int = (read_json_or_none(state / VERSION_FILE) or (0,))[0] + 1
        write_json(state / VERSION_FILE, (number, actual))
        for name in (DATA_DIR, TEACHERS_DIR, "cache"):
            shutil.rmtree(state / name, ignore_errors=True)
        if had_approvals:
            record_revocation(folder, f"Data version {number} started.", operator_identity())
    return number


def _has_replied(folder: Path) -> bool:
    ledger = folder / STATE_DIR / LEDGER_FILE
    return ledger.is_file() and any(e["kind"] != DECISION_KIND for e in iter_entries(ledger))


def _hash_inputs(folder: Path, settings: ClientSettings) -> str:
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
    unrelated = {"path", "test", "schema_", "on_bad_cells"}
    options = settings.data.model_dump_json(exclude=unrelated, exclude_defaults=True)
    return fingerprint([options, *hashes])

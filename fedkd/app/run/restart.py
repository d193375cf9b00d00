"""Clear a seed's directory for a new computation, and keep what the user has put there.

fedkd's files are recognized by their names and places, which also works for runs that were killed
or that an earlier version wrote. The user's entries at the top of the directory are never touched.
Those inside one of fedkd's own directories would be deleted or cached by the stages that write
there. They therefore wait in ``set-aside-TOKEN``, and return when the seed has finished.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from fnmatch import fnmatchcase
from pathlib import Path

from pydantic import TypeAdapter

from fedkd._utils.files import display_path, read_json_or_none, remove_if_empty, write_json
from fedkd.cache.keys import digest
from fedkd.cache.scope import TOKEN_LENGTH, CacheScope
from fedkd.errors import Notice
from fedkd.federation.run_directory import DONE_FILE, RESTART_FILE, STEPS_DIR, RunDirectory
from fedkd.models.model_directory import MANIFEST_FILE, model_files
from fedkd.models.serialization import METADATA_FILE

_SET_ASIDE = "set-aside-"
_KEPT = "kept-"  # for the files whose places are taken
_ANY_TOKEN = "[0-9a-f]" * TOKEN_LENGTH
# Every entry that a simulation, an audit or `redistill` writes at the top of a run directory.
_OWN_ENTRIES = (
    *(DONE_FILE, "controls-done", ".awaits-other-rows", ".locations", ".*.partial", "errors.log"),
    *("scenario.toml", "format.json", "plan.json", "environment.json", "federation.json"),
    *("audit.json", "budget_split.json", "client_scores.json", "labels.json", "result.json"),
    *("round.json", "selection.json", "*_replies.json", "events.jsonl", "gradient_steps.jsonl"),
    *("history.jsonl", "ledger.jsonl", "metrics.jsonl", "private_details.jsonl", "reference.jsonl"),
    *("wire.jsonl", "arrays.npz", "ground_truth.npz", "head.npz", "outputs.npz", "predictions.npz"),
    *("soft_labels.npy", ".stages", "audit", "baselines", "cache", "checkpoints", "clients"),
    *("experiments", "folds", "public", "rounds", "secure", "server", "statistics"),
    *("score.json", "student", "students", "teacher_predictions", "test_predictions", "warm_start"),
    *("origin.json", "deployment.json", "ancestors.json", "nodes", "kept_student"),
    *("parent_student", "earlier_split.npz", ".*.np[yz].sha256"),
)
# What those directories hold besides models.
_WORKING_FILES = (
    *("*.json", "*.jsonl", "*.npy", "*.npz", "*.bin", "*.inputs", "*.safetensors", "*.pt", "*.key"),
    *("*.sqlite*", "*.lock", "*.partial", "policy.toml", "errors.log", "abstains", "personal"),
    *("training-origin", ".gitignore", ".*.np[yz].sha256"),
)
# What a run's student has besides the model.
_STUDENT_FILES = ("history.json", "predictions.npz", "pruned.json", MANIFEST_FILE, ".*.partial")
_NESTED_RUN = re.compile(r"^(folds/fold-\d+/)?(experiments/[^/]+/(fold-)?\d+/)?")
_STUDENT = re.compile(r"student/|(rounds/\d+/)?students/(?P<row>[^/]+)")


@dataclass(frozen=True)
class Restart:
    """The record of a seed that must not reuse earlier work, even after it has been interrupted.

    Attributes:
        token: That of the :class:`~fedkd.cache.scope.CacheScope` which started the seed.
        is_fresh: Whether that command had ``--fresh``.
        is_stale: Whether files of an earlier computation must still be deleted.
        is_unversioned: Whether a teacher is a function without a ``run.code_version``.
        kept: The user's entries at the top of the directory.
        exports: For each of the user's models, by relative path, its hash and that of the students
            which the seed had when the model was first seen.
    """

    token: str = ""
    is_fresh: bool = False
    is_stale: bool = False
    is_unversioned: bool = False
    kept: list[str] = field(default_factory=list)
    exports: dict[str, list[str]] = field(default_factory=dict)

    @classmethod
    def read(cls, folder: RunDirectory) -> Restart:
        """Return a seed's record, or an empty one if it is missing or damaged."""
        with suppress(OSError, ValueError):
            return _ADAPTER.validate_json((folder.root / RESTART_FILE).read_bytes())
        return cls()

    def write(self, folder: RunDirectory) -> None:
        """Store this record in a seed's directory."""
        write_json(folder.root / RESTART_FILE, asdict(self))

    @property
    def scope(self) -> CacheScope:
        """The cache entries that the seed may use."""
        return CacheScope(self.token, self.is_fresh)


_ADAPTER = TypeAdapter(Restart)


def mark_stale(folder: RunDirectory, scope: CacheScope) -> None:
    """Make the next run of a seed a fresh one, unless it has already started under ``scope``."""
    record = Restart.read(folder)
    if record.token != scope.token:
        replace(record, is_fresh=True, is_stale=True).write(folder)


def clear_seed(
    folder: RunDirectory,
    scope: CacheScope,
    students: Collection[str],
    *,
    is_unversioned: bool = False,
    keep_checkpoints: bool = False,
) -> None:
    """Delete fedkd's files from a seed, which will then be computed under ``scope``.

    Args:
        folder: The seed's directory.
        scope: That of the current command.
        students: The directory names of the run's own students.
        is_unversioned: As in :class:`Restart`.
        keep_checkpoints: Whether interrupted training may resume.
    """
    root = folder.root.resolve()
    earlier = Restart.read(folder)
    # A fresh run that is interrupted before the seed is cleared must stay fresh.
    is_fresh = scope.is_fresh or (earlier.is_stale and earlier.is_fresh)
    exports = earlier.exports | dict(_new_exports(folder, earlier))
    record = Restart(
        scope.token, is_fresh, is_stale=True, is_unversioned=is_unversioned, exports=exports
    )
    final_students = folder.students.resolve()
    record.write(folder)
    (root / DONE_FILE).unlink(missing_ok=True)
    tops = [path for path in root.iterdir() if _matches(path.name, _OWN_ENTRIES)]
    paths = [path for top in tops for path in _walk(top)]
    own = set(_own_files(root, paths, students))
    for path in reversed(paths):
        if _is_directory(path):
            remove_if_empty(path)
        elif keep_checkpoints and path.match("checkpoints/*.pt"):
            continue
        elif path in own:
            path.unlink()
        else:
            name = path.relative_to(root)
            if path.is_relative_to(final_students):  # The new run may end in another round.
                name = "students" / path.relative_to(final_students)
            _move(path, root / f"{_SET_ASIDE}{scope.token}" / name)
    kept = sorted(path.name for path in root.iterdir() if not _matches(path.name, _OWN_ENTRIES))
    kept.remove(RESTART_FILE)
    replace(record, is_stale=False, kept=kept).write(folder)


def return_user_files(folder: RunDirectory) -> None:
    """Put back the files that :func:`clear_seed` has set aside, once the seed has finished."""
    root = folder.root.resolve()
    asides = list(root.glob(_SET_ASIDE + _ANY_TOKEN))
    targets = {path: root / path.relative_to(aside) for aside in asides for path in _walk(aside)}
    # What the new run has written too is fedkd's after all, such as a file in a plugin's format.
    own = {path for path, target in targets.items() if os.path.lexists(target)}
    # The exception is a model that the user has saved over one of the run's, which must stay whole.
    models = filter(_is_saved_classifier, own)
    displaced = {
        model / file for model in models for file in model_files(model) | {Path(MANIFEST_FILE)}
    }
    for path, target in reversed(targets.items()):
        if _is_directory(path):
            remove_if_empty(path)
        elif path in displaced:
            continue
        elif not os.path.lexists(target):
            _move(path, target)
        elif path in own or digest(path) == digest(target):  # A copy may have followed the links.
            path.unlink()
    for aside in filter(Path.exists, asides):
        aside.rename(root / aside.name.replace(_SET_ASIDE, _KEPT))


def describe_outdated_exports(folder: RunDirectory) -> Iterator[Notice]:
    """Warn about each model that the user saved or exported before the seed's students changed."""
    for name, (model, students) in Restart.read(folder).exports.items():
        if students != _hash_students(folder) and model == digest(folder.root / name):
            text = (
                f"{display_path(folder.root / name)} is from before this seed was computed again, "
                "so it is not its current student. Save or export it again, or move it elsewhere."
            )
            yield Notice(text, code="outdated_export")
    for kept in folder.root.glob(_KEPT + _ANY_TOKEN):
        text = f"What you had saved in place of this run's files is now in {display_path(kept)}."
        yield Notice(text, code="outdated_export")


def _new_exports(folder: RunDirectory, earlier: Restart) -> Iterator[tuple[str, list[str]]]:
    """Yield the entries of ``Restart.exports`` that are new or have changed since ``earlier``."""
    saved = [file.parent for file in folder.root.rglob(MANIFEST_FILE)]
    for path in (*saved, *folder.root.rglob("*.onnx")):
        name = path.relative_to(folder.root).as_posix()
        is_own = _matches(name.partition("/")[0], _OWN_ENTRIES) and _is_topic_model(path)
        if not is_own and digest(path) not in earlier.exports.get(name, ()):
            yield name, [digest(path), _hash_students(folder)]


def _hash_students(folder: RunDirectory) -> str:
    result = read_json_or_none(folder.result)
    return digest(isinstance(result, dict) and result.get("hashes", {}).get("student"))


def _own_files(root: Path, paths: list[Path], students: Collection[str]) -> Iterator[Path]:
    """Yield those of the ``paths`` in fedkd's own directories that fedkd has written."""
    models = [path.parent for path in paths if path.name == METADATA_FILE]
    in_models = {model / file for model in models for file in model_files(model)}
    saved = {path.parent for path in paths if path.name == MANIFEST_FILE}
    # A client's step saves a model as its state in the same way as the user does.
    saved = {path for path in saved if STEPS_DIR not in path.relative_to(root).parts}
    saved_classifiers = set(filter(_is_saved_classifier, saved))
    for path in paths:
        name = _NESTED_RUN.sub("", path.relative_to(root).as_posix())
        student = _STUDENT.match(name)
        if not _matches(name.partition("/")[0], _OWN_ENTRIES):
            is_own = False  # It is at the top of another row's directory.
        elif student and student["row"] in (None, *students):
            is_link = student.end() == len(name)
            is_own = is_link or path in in_models or _matches(path.name, _STUDENT_FILES)
        elif student or not saved.isdisjoint(path.parents):
            is_own = False
        else:
            is_named = "/" not in name or name == "audit/README.txt"
            is_own = is_named or path in in_models or _matches(path.name, _WORKING_FILES)
        if is_own and saved_classifiers.isdisjoint(path.parents):
            yield path


def _is_saved_classifier(path: Path) -> bool:
    """Return whether the user saved a classifier here. A run's own have no list of their files."""
    return (path / MANIFEST_FILE).is_file() and not _is_topic_model(path)


def _is_topic_model(path: Path) -> bool:
    metadata = read_json_or_none(path / METADATA_FILE)
    return isinstance(metadata, dict) and metadata.get("kind") == "topics"


def _matches(name: str, patterns: Collection[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _is_directory(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _walk(path: Path) -> Iterator[Path]:
    """Yield a path and everything below it, parents first, without following links."""
    yield path
    if _is_directory(path):
        for child in path.iterdir():
            yield from _walk(child)


def _move(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    source.rename(target)

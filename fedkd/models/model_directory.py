"""Save a model into a user's directory, replacing nothing but the files of an earlier model."""

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from fedkd._utils.file_access import check_writable, is_foreign
from fedkd._utils.file_hashes import hash_file
from fedkd._utils.files import CHECKSUM_FILE, read_json_or_none, remove_if_empty, write_json
from fedkd._utils.format_version import VERSION_KEY, refuse_newer
from fedkd._utils.model_records import read_record
from fedkd._utils.permissions import (
    IGNORE_FILE,
    is_private_dir,
    make_private_dir,
    new_directory_mode,
    set_file_modes,
    set_mode,
)
from fedkd.errors import ModelError
from fedkd.models.serialization import METADATA_FILE, README_FILE, WEIGHTS_FILE

# The list of the files that the last save wrote. It is hidden, so no server can send one.
MANIFEST_FILE = ".fedkd-files.json"
# The SHA-256 of the weights that it wrote, by file.
HASHES_FILE = ".fedkd-hashes.json"
# Marks a saved teacher or personalized model, so that its copies are for their owner only too.
PRIVATE_FILE = ".fedkd-private"
# What describes a classifier of any type, besides its weights and architecture.
RECORD_FILES = (
    README_FILE,
    "bins.json",
    "calibration.json",
    "coverage.json",
    "decision_rule.json",
    "experience.json",
    "inputs.json",
    "label_spec.json",
    "personalization.json",
    "replay.json",
    "settings.json",
)
_MARKERS = (METADATA_FILE, "classes.json")  # The weights of a user's module only have the second.
_CHECKPOINT = (
    WEIGHTS_FILE,
    "added_tokens.json",
    "chat_template.jinja",
    "config.json",
    "preprocessor_config.json",
    "special_tokens_map.json",
    "tokenizer.json",
    "tokenizer_config.json",
)
_NESTED_CHECKPOINT = tuple(f"backbone/{name}" for name in _CHECKPOINT)
# Glob patterns of the further files that a model of each type can consist of.
_FILES_BY_KIND = {
    "backbone": (*_NESTED_CHECKPOINT, "pretrained_copy/*"),
    "combined": ("encoder_head/**/*",),
    "encoder": ("modules.json", "config_sentence_transformers.json", "sentence_modules/**/*"),
    "sklearn": ("estimator.skops",),
    "topics": ("vocabulary.txt", "pretrained_copy/**/*"),
    "transformer": (
        *_CHECKPOINT,
        *_NESTED_CHECKPOINT,
        "adapter/model.safetensors",
        "modules.json",
        "1_Pooling/*",
        "2_LayerNorm/*",
        "3_Dense/*",
    ),
}


@contextmanager
def staged_model(folder: Path, *, private: bool) -> Iterator[Path]:
    """Yield an empty directory, and move what is saved there to ``folder`` if the block succeeds.

    A loaded model may still read files from ``folder``, such as its encoder, so saving it in place
    could destroy them. The files of an earlier model are deleted, and all others are kept.

    Args:
        folder: The model's directory.
        private: Whether the files are for their owner only, instead of following the umask. A new
            ``folder`` is then closed too, and ignored by Git.

    Raises:
        FedkdError: If ``folder`` cannot be written.
        ModelError: If it has visible files but no model, or a model of a newer release, or if the
            new model would overwrite or read a file that is not the earlier model's. The directory
            is then unchanged.
    """
    check_writable(folder, is_dir=True)
    folder = folder.resolve()
    metadata = read_json_or_none(folder / METADATA_FILE)
    if isinstance(metadata, dict):
        refuse_newer(metadata.get(VERSION_KEY), folder, ModelError)
    earlier = model_files(folder)
    if not earlier:
        _refuse(folder, _find(folder, "[!.]*"))
    make_model_dir(folder, private=private)
    with TemporaryDirectory(dir=folder, prefix=".saving-") as name:
        staging = Path(name)
        yield staging
        _refuse(folder, _find_conflicts(folder, staging, earlier))
        if private:
            (staging / PRIVATE_FILE).touch()
        _replace_files(folder, staging, earlier, private=private)
    if not private and is_private_dir(folder):
        _reopen(folder)


def make_model_dir(folder: Path, *, private: bool) -> None:
    """Create the directory for a saved or exported model. One that the user made is not changed."""
    if private and (not folder.exists() or is_private_dir(folder)):
        make_private_dir(folder)
    else:
        folder.mkdir(parents=True, exist_ok=True)


def is_private_model(folder: Path) -> bool:
    """Return whether a saved model was fitted to one party's rows, unlike a shared student.

    Inside a run or a deployment, teachers have no marker. They are known by their place in the
    directory of a client or of the server's data. A client's ``student`` is the shared one.
    """
    metadata = read_json_or_none(folder / METADATA_FILE) or {}
    if metadata.get("kind") == "personalized" or _find(
        folder, PRIVATE_FILE, "personalization.json"
    ):
        return True
    folder = folder.resolve()
    return folder.name != "student" and any(
        (parent.name.isdecimal() and (parent / "client.json").is_file())
        or (parent.name == "server" and parent.with_name("federation.json").is_file())
        for parent in (folder, *folder.parents)
    )


def _reopen(folder: Path) -> None:
    """Open a private model's former directory, unless it has more than the new shared student."""
    files = {path for path in _find(folder, "**/*") if (folder / path).is_file()}
    if files <= {*model_files(folder), Path(MANIFEST_FILE), Path(IGNORE_FILE)}:
        (folder / IGNORE_FILE).unlink()
        set_mode(folder, new_directory_mode(folder))


def _find(folder: Path, *patterns: str) -> set[Path]:
    """Return the files and directories that match any glob pattern, relative to ``folder``."""
    return {path.relative_to(folder) for pattern in patterns for path in folder.glob(pattern)}


def _standard_files(model: Path, folder: Path) -> set[Path]:
    """Return the paths in ``folder`` that a model of the type saved in ``model`` can consist of."""
    metadata = read_json_or_none(model / METADATA_FILE)
    if not (isinstance(metadata, dict) and "kind" in metadata):
        return set()
    kind = str(metadata["kind"])
    common = (METADATA_FILE, WEIGHTS_FILE, "subclasses.json", *RECORD_FILES)
    found = _find(folder, *common, *_FILES_BY_KIND.get(kind, ()))
    if kind == "personalized":
        for part in ("student", "own"):
            found |= {part / file for file in _standard_files(model / part, folder / part)}
    # These directories have common names, so they only count if the model needs them.
    is_frozen = kind == "backbone" and "name" in metadata.get("settings", ())
    unused = {
        "adapter": not metadata.get("lora_rank"),
        "backbone": is_frozen or (model / "config.json").is_file(),
    }
    return {path for path in found if not unused.get(path.parts[0])}


def read_manifest(folder: Path) -> set[Path] | None:
    """Return the paths that the last save listed, or None without a list, as in a run."""
    listed = read_json_or_none(folder / MANIFEST_FILE)
    has_model = bool(_find(folder, *_MARKERS))  # The list alone outlasts `rm *`.
    if not (isinstance(listed, list) and listed and has_model):
        return None
    return {Path(str(name)) for name in listed}


def check_weights(folder: Path) -> None:
    """Raise :class:`ModelError` if any weights differ from those that the last save wrote."""
    hashes = read_record(folder / HASHES_FILE, dict) or {}
    for name in sorted(model_files(folder.resolve())):
        saved = hashes.get(name.as_posix())
        if saved and (folder / name).is_file() and hash_file(folder / name) != saved:
            raise ModelError(
                "$key of the model at $value was damaged or edited after it was saved.",
                key=name.as_posix(),
                value=str(folder),
                code="weights_changed",
                hint=f"Copy it again. To use it as it is, delete the file {HASHES_FILE}.",
            )


def _hash_weights(folder: Path) -> dict[str, str]:
    """Hash a model's weights, unless it is a checkpoint that users may train further in place."""
    metadata = read_json_or_none(folder / METADATA_FILE)
    if metadata is None or metadata["kind"] == "transformer":
        return {}
    files = sorted(_find(folder, "**/*.safetensors"))
    return {file.as_posix(): hash_file(folder / file) for file in files}


def model_files(folder: Path) -> set[Path]:
    """Return the relative paths of the files of the model in a resolved directory, if any."""
    files = read_manifest(folder) or _standard_files(folder, folder)
    if files:
        files |= {Path(PRIVATE_FILE), Path(HASHES_FILE)}
    # The checksum of shared weights would make their replacement look damaged.
    files |= {file.with_name(CHECKSUM_FILE) for file in files if file.name == WEIGHTS_FILE}

    def is_inside(path: Path) -> bool:
        # The model may come from someone else, whose list or links could lead anywhere.
        return path.is_relative_to(folder) and path.parent.resolve() == path.parent

    return {file for file in files if is_inside(folder / file) and not (folder / file).is_dir()}


def _find_conflicts(folder: Path, staging: Path, earlier: set[Path]) -> set[Path]:
    """Return the user's paths in ``folder`` that the model in ``staging`` would replace or read."""
    paths = {path for path in _find(staging, "**/*") if os.path.lexists(folder / path)}
    paths |= _standard_files(staging, folder)
    if _find(staging, "config.json", "backbone"):
        # Transformers applies any adapter that it finds, and fedkd cannot load two checkpoints.
        paths |= _find(folder, "adapter_config.json", "backbone/*config.json")
    paths -= {path for file in earlier for path in (file, *file.parents)}
    old, new = folder / README_FILE, staging / README_FILE
    is_user_text = Path(README_FILE) in earlier and is_foreign(old, "\npipeline_tag: ")
    if is_user_text and not (new.is_file() and new.read_bytes() == old.read_bytes()):
        paths.add(Path(README_FILE))  # The user has put it in place of the model card.
    return paths


def _refuse(folder: Path, paths: Iterable[Path]) -> None:
    """Raise :class:`ModelError` if any ``paths`` are in the way."""
    if names := sorted(map(str, paths)):
        raise ModelError(
            f"Cannot save the model in $value, since it has other files, such as {names[0]}.",
            key="folder",
            value=str(folder),
            code="foreign_files",
            hint="Save it in a new or empty directory.",
        )


def _replace_files(folder: Path, staging: Path, earlier: set[Path], *, private: bool) -> None:
    """Replace a model's files.

    Args:
        folder: The model's directory.
        staging: The directory whose files are moved there.
        earlier: The files to delete first.
        private: Whether the new files are for their owner only.
    """

    def order(file: Path) -> tuple[bool, bool]:
        # After an interruption, the directory must be known as a model's, so that saving again
        # works, but must not load. The marker therefore arrives first, and the weights last.
        return str(file) not in _MARKERS, file.suffix in (".safetensors", ".skops")

    if hashes := _hash_weights(staging):
        write_json(staging / HASHES_FILE, hashes)
    written = {path for path in _find(staging, "**/*") if (staging / path).is_file()}
    write_json(staging / MANIFEST_FILE, sorted(map(str, written)))
    set_file_modes(staging, private=private)
    for file in sorted(earlier, key=order, reverse=True):
        (folder / file).unlink(missing_ok=True)
        for parent in file.parents[:-1]:
            remove_if_empty(folder / parent)
    (staging / MANIFEST_FILE).replace(folder / MANIFEST_FILE)
    for file in sorted(written, key=order):
        (folder / file).parent.mkdir(0o700 if private else 0o777, parents=True, exist_ok=True)
        (staging / file).replace(folder / file)

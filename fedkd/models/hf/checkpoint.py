"""Identify a checkpoint by its files, and find the one that a saved model was trained with.

What a library makes of the files, such as a configuration with its defaults, changes with every
release. The files do not, so saved models, approvals and architecture hashes all rest on them.
"""

import hashlib
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeGuard

from fedkd._utils.file_hashes import hash_directory
from fedkd._utils.files import read_json_or_none
from fedkd.errors import ModelError
from fedkd.models.hf import hub

# Only what loaders read, since tools differ in which of a repository's other files they download.
_SETTINGS_FILES = (
    *("config.json", "adapter_config.json", "modules.json", "*processor_config.json"),
    *("config_sentence_transformers.json", "sentence_*_config.json"),
    *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json"),
    *("*vocab*.txt", "*vocab*.json", "merges.txt", "dict.txt", "*.model", "*.codes", "*.jinja"),
)
_WEIGHT_FILES = (*hub.WEIGHTS, "adapter_model.safetensors", "adapter_model.bin")  # by preference


def checkpoint_fingerprint(name: str | Path, *, weights: bool = True) -> str:
    """Return the SHA-256 of the files that determine a checkpoint's outputs.

    It is the same in every copy and with every library. Unlike a Hub commit, it survives an edit of
    the model card, or the upload of another format of the same weights.

    Args:
        name: A configured name, or the checkpoint's directory on this machine.
        weights: Whether the weights count. They do not in full fine-tuning, which replaces them.

    Raises:
        ModelError: If the checkpoint is missing.
    """
    folder = name if isinstance(name, Path) else hub.locate(name)
    files: list[Path] = []
    for part in module_dirs(folder):
        files += (file for pattern in _SETTINGS_FILES for file in part.glob(pattern))
        files += _weight_files(part) if weights else ()
    # macOS adds hidden companions, such as `._vocab.txt`, to archives.
    names = (str(file.relative_to(folder)) for file in files if not file.name.startswith("."))
    own = hash_directory(folder, *names)
    if base := hub.find_base_model(folder):
        is_nested = (base / "adapter_config.json").exists()  # which does not load, and could loop
        below = "" if is_nested else checkpoint_fingerprint(base, weights=weights)
        return hashlib.sha256(f"{own} {below}".encode()).hexdigest()
    return own


def find_checkpoint(name: str, is_original: Callable[[Path], bool]) -> str | None:
    """Return the name under which a saved model's checkpoint loads, or None if it has changed.

    Any cached commit with the same files will do, and the Hub is only asked if there is none.

    Args:
        name: The saved name: a directory, or a Hub ID with or without its commit.
        is_original: Whether a directory has the checkpoint that the model was trained with.

    Raises:
        ModelError: If the checkpoint is missing.
    """
    for snapshot in hub.cached_snapshots(name):
        with suppress(ModelError):  # Its download may have been interrupted.
            if is_original(snapshot):
                return hub.use_snapshot(name, snapshot)
    return hub.pinned_name(name) if is_original(hub.locate(name)) else None


def restore_advice(name: str) -> str | None:
    """Say how to get back a checkpoint that :func:`find_checkpoint` misses, if it has a Hub ID."""
    if not hub.is_hub_id(name):
        return None
    repo_id, commit = hub.split_revision(name)
    if commit:
        return f"The cached copy may be damaged. {hub.download_advice(name, '--force-download')}"
    return f"Run `hf download {repo_id} --revision COMMIT` for the commit it was trained with."


def module_dirs(folder: Path) -> set[Path]:
    """Return a checkpoint's directory, and those of its sentence-transformers modules."""
    modules = read_json_or_none(folder / "modules.json")
    entries = modules if isinstance(modules, list) else ()
    paths = (entry.get("path") for entry in entries if isinstance(entry, dict))
    listed = (folder / path for path in paths if _is_inside(path))
    # fedkd finds these two by their names. A student's copy has its head among the unlisted ones.
    return {folder, *folder.glob("0_*/"), *folder.glob("1_Pooling/"), *listed}


def _weight_files(folder: Path) -> list[Path]:
    """Return the files of the format that loaders prefer, among those in one directory."""
    for file in (folder / name for name in _WEIGHT_FILES):
        if file.is_file():
            index = read_json_or_none(file) if file.suffix == ".json" else None
            shards = index.get("weight_map") if isinstance(index, dict) else None
            names = shards.values() if isinstance(shards, dict) else ()
            return [file, *{folder / name for name in names if _is_inside(name)}]
    return []


def _is_inside(path: object) -> TypeGuard[str]:
    """Return whether an unchecked JSON value is a path that stays within its directory."""
    return isinstance(path, str) and not os.path.normpath(path).startswith(("/", ".."))

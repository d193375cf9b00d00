"""Locate the files of a model or PEFT adapter, on disk or on the Hugging Face Hub."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from fedkd._utils.file_hashes import hash_directory
from fedkd._utils.files import list_files, read_json_or_none
from fedkd._utils.remote_files import fetch_input
from fedkd.errors import ModelError

CONFIG_FILES = ("config.json", "modules.json")
TOKENIZER_FILES = ("tokenizer.json", "vocab.txt", "vocab.json", "*.model")
SAFETENSORS_FILES = ("model.safetensors", "model.safetensors.index.json")
WEIGHTS = (*SAFETENSORS_FILES, "pytorch_model.bin", "pytorch_model.bin.index.json")
_SMALL_FILES = ["*.json", "*.txt", "*.model", "*.jinja", "*.codes"]
_NOT_CACHED = "the Hub cache lacks some of its files, and the Hub is unreachable or turned off"


def resolve_model_dir(name: str) -> Path:
    """Resolve a local path or Hub ID to the directory of a model or PEFT adapter.

    Raises:
        ModelError: If the model or one of its files is missing.
    """
    folder = locate(name)
    for files in (CONFIG_FILES, TOKENIZER_FILES, WEIGHTS):
        if not find_dir_with(folder, files):
            names = f"{files[0]} (or {' or '.join(files[1:])})"
            raise model_load_error(name, f"{names} is missing", code="missing_file")
    return folder


def model_files(name: str) -> tuple[Path, ...]:
    """Return the directories that determine a model's output, including an adapter's base model."""
    folder = resolve_model_dir(name)
    return (folder, *auxiliary_files(folder))


def hash_weights(name: str) -> str:
    """Return a hash of a model's weight files, which is the same wherever they are stored.

    It ignores other formats of the same weights, since ``hf download`` fetches them and
    :func:`download_model` does not. Unlike a Hub commit, it survives an edit of the model card.

    Raises:
        ModelError: If the model is missing.
    """
    folder = locate(name)
    folder = find_dir_with(folder, WEIGHTS) or folder
    files = list(folder.glob("*.safetensors")) or folder.glob("pytorch_model*.bin")
    return hash_directory(folder, *(file.name for file in files))


def auxiliary_files(path: Path) -> list[Path]:
    """List what a model reads outside its path: an adapter's base model."""
    base = find_base_model(path)
    return [base] if base else []


def local_model_files(names: Iterable[str | None]) -> dict[str, Path]:
    """List the files of those ``names`` that are local paths, with their auxiliary files."""
    paths = [Path(name) for name in names if name]
    for path in tuple(paths):
        with suppress(ModelError):  # reported when the model is checked
            paths += auxiliary_files(path)
    return list_files(paths)


def find_dir_with(folder: Path, files: tuple[str, ...]) -> Path | None:
    """Look for files in a model's first sentence-transformers module, itself and its base model."""
    places = filter(None, (*folder.glob("0_*/"), folder, find_base_model(folder)))
    return next((place for place in places for file in files if any(place.glob(file))), None)


def find_base_model(folder: Path) -> Path | None:
    """Return the directory of a PEFT adapter's base model, or None if ``folder`` is no adapter."""
    config = read_json_or_none(folder / "adapter_config.json")
    if not isinstance(config, dict) or any((folder / file).is_file() for file in WEIGHTS):
        return None
    name = str(config.get("base_model_name_or_path"))
    revision = config.get("revision")
    try:
        if folder.parent.name == "snapshots":  # A downloaded adapter must not name local files.
            return download_model(name, revision)
        beside = fetch_input(str(folder.parent / name))
        is_beside = beside.is_dir() and not fetch_input(name).is_dir()
        return beside if is_beside else locate(name, revision)
    except ModelError as error:
        error.add_hint(f"It is the `base_model_name_or_path` in {folder / 'adapter_config.json'}.")
        raise


def locate(name: str, revision: str | None = None) -> Path:
    """Return a local directory, or download the model with this Hub ID.

    Raises:
        ModelError: If the directory does not exist, or the download fails.
    """
    path = fetch_input(name)
    if path.is_dir():
        return path
    if path.is_absolute() or name.startswith((".", "~")) or name.count("/") > 1:
        raise model_load_error(name, "the directory does not exist", code="missing_directory")
    return download_model(name, revision)


def is_available_offline(name: str) -> bool:
    """Return whether a model is a local directory, or has its weights in the Hub cache."""
    from huggingface_hub import try_to_load_from_cache  # noqa: PLC0415  # slow to import

    cached = (try_to_load_from_cache(name, file) for file in WEIGHTS)
    return Path(name).is_dir() or any(isinstance(path, str) for path in cached)


@lru_cache(maxsize=16)  # contact the Hub only once per model and process
def download_model(name: str, revision: str | None = None) -> Path:
    """Download a model's required files and return their directory in the Hub cache.

    Raises:
        ModelError: If the model is missing or private, or the Hub is unreachable.
    """
    from huggingface_hub.errors import HFValidationError  # noqa: PLC0415  # slow to import

    from fedkd.models.hf.download import fetch_snapshot  # noqa: PLC0415  # slow to import

    try:
        for weights in ("*.safetensors", "*_model*.bin"):  # pickles only as a last resort
            if any(fetch_snapshot(name, revision, [*_SMALL_FILES, weights], "*/*").glob(weights)):
                break
        return fetch_snapshot(name, revision, ["[0-9]*_*/*"])  # modules such as 1_Pooling
    except (OSError, ValueError) as error:
        response = getattr(error.__cause__ or error, "response", None)
        refused = response is not None and response.status_code in (401, 403, 404)
        unknown = refused or isinstance(error, HFValidationError)
        reason = "it does not exist or is private" if unknown else _NOT_CACHED
        reason += f" ({' '.join(str(error).split())[:160]})"
        code = "model_not_found" if unknown else "hub_unreachable"
        raise model_load_error(name, reason, code=code, revision=revision) from error


def download_advice(name: str, *options: str) -> str:
    """Say how to put a model into the Hub cache, also on a machine without access to the Hub.

    A copy in any other directory would not do: a job names its student's checkpoint for all sites.

    Args:
        name: The model's Hub ID.
        *options: Further arguments of ``hf download``.
    """
    command = shlex.join(["hf", "download", name, *options])
    return (
        f"Run `{command}`. Without Hub access, run `{command} --cache-dir hub` on another machine, "
        "and copy the contents of `hub` into this machine's Hub cache, which is $HF_HOME/hub or "
        "~/.cache/huggingface/hub."
    )


def model_load_error(
    name: str, reason: str, *, code: str, revision: str | None = None
) -> ModelError:
    """Return an error for a model that cannot be loaded, with advice on how to get its files."""
    hint = f"A model needs {CONFIG_FILES[0]}, {TOKENIZER_FILES[0]} and {SAFETENSORS_FILES[0]}."
    if code == "model_not_found":
        hint = "Check the name. For a private model, run `hf auth login`."
        if "/" not in name:
            hint += " A Hub ID includes the owner, as in 'sentence-transformers/all-MiniLM-L6-v2'."
    elif code == "hub_unreachable":
        hint = download_advice(name, *(["--revision", revision] if revision else []))
        if "/" not in name:
            hint += f" If the name is that of a directory, copy it to {Path(name).absolute()}."
    elif code == "missing_directory":
        hint = f"Correct the path, or copy the model's directory to {Path(name).absolute()}."
    elif code in ("missing_file", "unreadable_file") and not fetch_input(name).exists():
        hint += f" The cached copy may be damaged. {download_advice(name, '--force-download')}"
    message = f"Cannot load the model $value given by $key: {reason}."
    return ModelError(message, key="model.name", value=name, hint=hint, code=code)

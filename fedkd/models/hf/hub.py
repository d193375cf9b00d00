"""Locate the files of a model or PEFT adapter, on disk or on the Hugging Face Hub."""

import re
import shlex
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path

from fedkd._utils.files import list_files, read_json_or_none
from fedkd._utils.remote_files import fetch_input
from fedkd.errors import ModelError

CONFIG_FILES = ("config.json", "modules.json")
TOKENIZER_FILES = ("tokenizer.json", "vocab.txt", "vocab.json", "*.model")
SAFETENSORS_FILES = ("model.safetensors", "model.safetensors.index.json")
WEIGHTS = (*SAFETENSORS_FILES, "pytorch_model.bin", "pytorch_model.bin.index.json")
_REVISION = r"(?!.*\.\.)\w[\w.+/-]*"  # It becomes a path in the cache.
_NOT_CACHED = "the Hub cache lacks some of its files, and the Hub is unreachable or turned off"
_verified_snapshots: set[Path] = set()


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
    """Return a local directory, or the cached files of a Hub ID, which may end in ``@revision``.

    Args:
        name: The configured name.
        revision: The revision of a Hub ID that has none.

    Raises:
        ModelError: If the directory does not exist, or the download fails.
    """
    if not is_hub_id(name):
        path = fetch_input(name)
        if not path.is_dir():
            raise model_load_error(name, "the directory does not exist", code="missing_directory")
        return path
    repo_id, given = split_revision(name)
    if given is None:
        return download_model(repo_id, revision)
    snapshot = _snapshots_dir(repo_id) / given
    is_verified = snapshot in _verified_snapshots and snapshot.is_dir()
    return snapshot if is_verified else download_model(repo_id, given)


def is_hub_id(name: str) -> bool:
    """Return whether a name refers to the Hub. A directory of that name takes precedence."""
    is_path = name.startswith(("/", ".", "~")) or split_revision(name)[0].count("/") > 1
    return not (is_path or fetch_input(name).is_dir())


def split_revision(name: str) -> tuple[str, str | None]:
    """Split a Hub ID into the repository and any branch, tag or commit.

    Example:
        >>> split_revision("lab/model@refs/pr/2"), split_revision("lab/model")
        (('lab/model', 'refs/pr/2'), ('lab/model', None))
    """
    repo_id, separator, revision = name.partition("@")
    return repo_id, revision if separator else None


def pinned_name(name: str) -> str:
    """Return a Hub ID as ``repository@commit``, for the files in use. A path is not changed."""
    return f"{split_revision(name)[0]}@{locate(name).name}" if is_hub_id(name) else name


def cached_snapshots(name: str) -> list[Path]:
    """List the directories of a Hub ID's cached commits, starting with any that it names."""
    if not is_hub_id(name):
        return []
    repo_id, revision = split_revision(name)
    snapshots = _snapshots_dir(repo_id).glob("*/")
    return sorted(snapshots, key=lambda snapshot: (snapshot.name != revision, snapshot.name))


def use_snapshot(name: str, snapshot: Path) -> str:
    """Return a name that loads one of the :func:`cached_snapshots` without any request.

    The caller must have verified that it has all required files.
    """
    _verified_snapshots.add(snapshot)
    return f"{split_revision(name)[0]}@{snapshot.name}"


def _snapshots_dir(repo_id: str) -> Path:
    from huggingface_hub import constants  # noqa: PLC0415  # slow to import

    cache_dir = Path(constants.HF_HUB_CACHE).expanduser()
    return cache_dir / f"models--{repo_id.replace('/', '--')}" / "snapshots"


def is_available_offline(name: str) -> bool:
    """Return whether a model is a local directory, or has its weights in the Hub cache."""
    from huggingface_hub import try_to_load_from_cache  # noqa: PLC0415  # slow to import

    repo_id, revision = split_revision(name)
    cached = (try_to_load_from_cache(repo_id, file, revision=revision) for file in WEIGHTS)
    return Path(name).is_dir() or any(isinstance(path, str) for path in cached)


@cache  # A process asks the Hub once per model, and then keeps to that commit.
def download_model(repo_id: str, revision: str | None = None) -> Path:
    """Download a model's required files and return their directory in the Hub cache.

    Raises:
        ModelError: If the model or revision is missing or private, or the Hub is unreachable.
    """
    from fedkd.models.hf.download import fetch_snapshot  # noqa: PLC0415  # slow to import

    name = repo_id if revision is None else f"{repo_id}@{revision}"
    if revision is not None and not re.fullmatch(_REVISION, revision):
        reason = "what follows the '@' is no branch, tag or commit"
        raise model_load_error(name, reason, code="unknown_revision")
    try:
        return fetch_snapshot(repo_id, revision)
    except Exception as error:  # The Hub's client passes on those of its transports.
        raise _download_error(name, error) from error


def _download_error(name: str, error: Exception) -> ModelError:
    from huggingface_hub import errors  # noqa: PLC0415  # slow to import

    detail = " ".join(str(error).split())[:160]
    if isinstance(error, errors.RevisionNotFoundError):
        return model_load_error(name, "the Hub has no such revision", code="unknown_revision")
    response = getattr(error, "response", None)
    # A refused file, unlike a refused API call, points to a firewall. Weights have their own host.
    is_api_call = response is not None and "/api/models/" in str(response.url)
    is_refused = is_api_call and response is not None and response.status_code in (401, 403, 404)
    if is_refused or isinstance(error, errors.RepositoryNotFoundError | errors.HFValidationError):
        reason = f"it does not exist or is private ({detail})"
        return model_load_error(name, reason, code="model_not_found")
    return model_load_error(name, f"{_NOT_CACHED} ({detail})", code="hub_unreachable")


def download_advice(name: str, *options: str) -> str:
    """Say how to put a model into the Hub cache, also on a machine without access to the Hub.

    A copy in any other directory would not do: a job names its student's checkpoint for all sites.

    Args:
        name: The model's Hub ID, with any revision.
        *options: Further arguments of ``hf download``.
    """
    repo_id, revision = split_revision(name)
    pin = ["--revision", revision] if revision else []
    command = shlex.join(["hf", "download", repo_id, *pin, *options])
    return (
        f"Run `{command}`. Without Hub access, run `{command} --cache-dir hub` on another machine, "
        "and copy the contents of `hub` into this machine's Hub cache, which is $HF_HOME/hub or "
        "~/.cache/huggingface/hub."
    )


def model_load_error(name: str, reason: str, *, code: str) -> ModelError:
    """Return an error for a model that cannot be loaded, with advice on how to get its files."""
    hint = f"A model needs {CONFIG_FILES[0]}, {TOKENIZER_FILES[0]} and {SAFETENSORS_FILES[0]}."
    if code == "model_not_found":
        parts = "name and revision" if "@" in name else "name"
        hint = f"Check the {parts}. For a private model, run `hf auth login`."
        if "/" not in name:
            hint += " A Hub ID includes the owner, as in 'sentence-transformers/all-MiniLM-L6-v2'."
    elif code == "unknown_revision":
        hint = "Correct what follows the '@', or remove it to use the default branch."
    elif code == "hub_unreachable":
        hint = download_advice(name)
        if "/" not in name:
            hint += f" If the name is that of a directory, copy it to {Path(name).absolute()}."
    elif code == "missing_directory":
        hint = f"Correct the path, or copy the model's directory to {Path(name).absolute()}."
    elif code in ("missing_file", "unreadable_file") and not fetch_input(name).exists():
        hint += f" The cached copy may be damaged. {download_advice(name, '--force-download')}"
    message = f"Cannot load the model $value given by $key: {reason}."
    return ModelError(message, key="model.name", value=name, hint=hint, code=code)

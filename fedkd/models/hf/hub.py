"""Model downloads from the Hugging Face Hub."""

from __future__ import annotations

from contextlib import suppress
from fnmatch import fnmatch
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from httpx import HTTPError
from huggingface_hub import HfApi, snapshot_download
from huggingface_hub.errors import HfHubHTTPError, HFValidationError, LocalEntryNotFoundError
from huggingface_hub.hf_api import RepoFile
from huggingface_hub.utils.tqdm import tqdm

from fedkd._utils.progress import BAR_DELAY_SECONDS, announce
from fedkd.errors import ModelError

CONFIG_FILES = ("config.json",)
TOKENIZER_FILES = (
    "tokenizer.json",
    "vocab.txt",
    "vocab.json",
    "spiece.model",
    "tokenizer.model",
    "sentencepiece.bpe.model",
)
SAFETENSORS_FILES = ("model.safetensors", "model.safetensors.index.json")
WEIGHTS = (*SAFETENSORS_FILES, "pytorch_model.bin", "pytorch_model.bin.index.json")
LARGE_DOWNLOAD_BYTES = 10_000_000  # larger downloads are announced to the user
_SMALL_FILES = ["*.json", "*.txt", "*.model"]


@lru_cache(maxsize=16)  # contact the Hub only once per model and process
def download_model(name: str) -> Path:
    """Download a model's required files and return their directory in the Hub cache.

    Raises:
        ModelError: If the model is missing or private, or the Hub is unreachable.
    """
    try:
        return _fetch_needed(name)
    except (OSError, ValueError) as error:
        response = getattr(error.__cause__ or error, "response", None)
        refused = response is not None and response.status_code in (401, 403, 404)
        unknown = refused or isinstance(error, HFValidationError)
        reason = "it does not exist or is private" if unknown else "the Hub is unreachable"
        detail = " ".join(str(error).split())[:160]
        code = "model_not_found" if unknown else "hub_unreachable"
        raise model_load_error(name, f"{reason} ({detail})", code=code) from error


def model_load_error(name: str, reason: str, *, code: str) -> ModelError:
    """Return an error for a model that cannot be loaded, with instructions for a local copy."""
    folder = Path(name).name or "model"
    hint = (
        f"To use a local copy, run `hf download {name if name.count('/') <= 1 else folder} "
        f"--local-dir {folder}` on a machine with Hub access and use './{folder}' as the name. "
        f"It must contain {CONFIG_FILES[0]}, {TOKENIZER_FILES[0]} and {SAFETENSORS_FILES[0]}."
    )
    message = f"Cannot load the model $value given by $key: {reason}."
    return ModelError(message, key="model.name", value=name, hint=hint, code=code)


def _fetch_needed(name: str) -> Path:
    """Download a model, preferring safetensors weights to PyTorch pickles."""
    for weights in ("*.safetensors", "pytorch_model*.bin"):
        folder = _fetch(name, allow=[*_SMALL_FILES, weights], ignore=["*/*"])
        if any((folder / file).is_file() for file in WEIGHTS):
            break
    _fetch(name, allow=["[0-9]*_*/*"])  # sentence-transformers modules, such as 1_Pooling
    return folder


class DelayedProgressBar(tqdm):
    """A download progress bar that only appears after a delay."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        settings = {"delay": BAR_DELAY_SECONDS} | settings
        super().__init__(*arguments, **settings)  # type: ignore[no-untyped-call]  # untyped in tqdm


def _fetch(name: str, allow: list[str], ignore: list[str] | None = None) -> Path:
    patterns = {"allow_patterns": allow, "ignore_patterns": ignore}
    fetch = partial(snapshot_download, name, **patterns, tqdm_class=DelayedProgressBar)
    try:
        cached = fetch(local_files_only=True)
    except LocalEntryNotFoundError:
        _announce(name, allow)
        return Path(fetch())
    try:
        return Path(fetch())
    except HfHubHTTPError:  # fall back to the cached copy during a Hub outage
        return Path(cached)


def _announce(name: str, patterns: list[str]) -> None:
    """Announce a large download. Errors are ignored because the download will report them."""
    with suppress(OSError, HTTPError):
        files = [entry for entry in HfApi().list_repo_tree(name) if isinstance(entry, RepoFile)]
        wanted = [file for file in files if any(fnmatch(file.path, glob) for glob in patterns)]
        size = sum(file.size for file in wanted)
        if size >= LARGE_DOWNLOAD_BYTES:
            announce(f"Downloading {name} from the Hugging Face Hub: {size / 1e6:.0f} MB")

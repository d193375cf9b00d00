"""Models of the Hugging Face hub, fetched into its cache on this machine."""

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
from fedkd.errors import ModelError, expected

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
LARGE_DOWNLOAD_BYTES = 10_000_000  # bytes from which on it is announced
_SMALL_FILES = ["*.json", "*.txt", "*.model"]


@lru_cache(maxsize=16)  # a process asks the hub once
def download_model(name: str) -> Path:
    """Return the folder of a model, once what is needed of it is there.

    Raises:
        ModelError: the hub does not have it, or cannot be reached; how to use a local copy.
    """
    try:
        return _fetch_needed(name)
    except (OSError, ValueError) as error:
        response = getattr(error.__cause__ or error, "response", None)
        refused = response is not None and response.status_code in (401, 403, 404)
        unknown = refused or isinstance(error, HFValidationError)
        reason = "does not have it, or not for everybody" if unknown else "cannot be reached"
        detail = " ".join(str(error).split())[:160]
        relation = f"be a local folder or a model of the hub, which {reason} ({detail})"
        raise ModelError(expected("model.name", name, relation, local_copy_hint(name))) from error


def local_copy_hint(name: str) -> str:
    """Return the remedy for a model that cannot be had: a folder, and how it is made."""
    folder = Path(name).name or "model"
    return (
        f"name = './{folder}', a folder with {CONFIG_FILES[0]}, {TOKENIZER_FILES[0]} and {SAFETENSORS_FILES[0]}, as "
        f"`hf download {name if name.count('/') <= 1 else folder} --local-dir {folder}` makes it "
        "where the hub can be reached"
    )


def _fetch_needed(name: str) -> Path:
    """Fetch safetensors, and PyTorch's own format only where there are none."""
    for weights in ("*.safetensors", "pytorch_model*.bin"):
        folder = _fetch(name, allow=[*_SMALL_FILES, weights], ignore=["*/*"])
        if any((folder / file).is_file() for file in WEIGHTS):
            break
    _fetch(name, allow=["[0-9]*_*/*"])  # sentence-transformers modules, such as 1_Pooling
    return folder


class DelayedProgressBar(tqdm):
    """The hub's progress bar, which shows once fetching takes a while."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        settings = {"delay": BAR_DELAY_SECONDS} | settings
        super().__init__(*arguments, **settings)  # type: ignore[no-untyped-call]  # tqdm's


def _fetch(name: str, allow: list[str], ignore: list[str] | None = None) -> Path:
    """Return the folder of a model, once it holds the files that match."""
    patterns = {"allow_patterns": allow, "ignore_patterns": ignore}
    fetch = partial(snapshot_download, name, **patterns, tqdm_class=DelayedProgressBar)
    try:
        here = fetch(local_files_only=True)
    except LocalEntryNotFoundError:
        _announce(name, allow)
        return Path(fetch())
    try:
        return Path(fetch())
    except HfHubHTTPError:  # the hub has trouble of its own: what is here will do
        return Path(here)


def _announce(name: str, patterns: list[str]) -> None:
    """Say how large a download will be; where the hub does not tell, fetching says why."""
    with suppress(OSError, HTTPError):
        files = [entry for entry in HfApi().list_repo_tree(name) if isinstance(entry, RepoFile)]
        wanted = [file for file in files if any(fnmatch(file.path, like) for like in patterns)]
        size = sum(file.size for file in wanted)
        if size >= LARGE_DOWNLOAD_BYTES:
            announce(f"Downloading {name} from the hub: {size / 1e6:.0f} MB")

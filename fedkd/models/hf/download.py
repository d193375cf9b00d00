"""Download files from the Hugging Face Hub, whose client is slow to import."""

import glob
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Any

from huggingface_hub import HfApi, get_cached_repo_tree, snapshot_download
from huggingface_hub.errors import CachedRepoTreeNotFoundError
from huggingface_hub.hf_api import RepoFile
from huggingface_hub.utils.tqdm import tqdm

from fedkd._utils.progress import BAR_DELAY_SECONDS, announce

LARGE_DOWNLOAD_BYTES = 10_000_000  # larger downloads are announced to the user
_SMALL_FILES = ("*.json", "*.txt", "*.model", "*.jinja", "*.codes")
_WEIGHT_FORMATS = ("*.safetensors", "*_model*.bin")  # pickles only as a last resort
_MODULE_FILES = "[0-9]*_*/*"  # of sentence-transformers, such as 1_Pooling


class DelayedProgressBar(tqdm):
    """A download progress bar that only appears after a delay."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        settings = {"delay": BAR_DELAY_SECONDS} | settings
        super().__init__(*arguments, **settings)  # type: ignore[no-untyped-call]  # untyped in tqdm


def fetch_snapshot(repo_id: str, revision: str | None) -> Path:
    """Return the directory of a model's required files in the Hub cache, updating it if possible.

    A commit cannot change, so the Hub is not asked for one that is known to be complete.

    Args:
        repo_id: Hub ID of the repository.
        revision: Branch, tag or commit, or None for the default branch.
    """
    cached = _find_cached(repo_id, revision)
    if cached and cached.name == revision and _list_cached(repo_id, revision):
        return cached
    try:
        return _download(repo_id, revision)
    except Exception:  # Outages, proxies and firewalls each fail in their own way.
        if cached is None:
            raise
        return cached


def _find_cached(repo_id: str, revision: str | None) -> Path | None:
    """Return a revision's directory, unless the cache lacks it or some of its listed files."""
    files = _required(_list_cached(repo_id, revision))
    with suppress(OSError):
        return Path(
            snapshot_download(
                repo_id, revision=revision, allow_patterns=_patterns(files), local_files_only=True
            )
        )
    return None


def _list_cached(repo_id: str, revision: str | None) -> list[RepoFile]:
    """Return the list of a revision's files. Only the download of a whole snapshot records it."""
    with suppress(CachedRepoTreeNotFoundError):
        return get_cached_repo_tree(repo_id, revision=revision)
    return []


def _download(repo_id: str, revision: str | None) -> Path:
    api = HfApi()
    # Without a connection, this fails at once, whereas the listing would retry for 23 seconds.
    commit = api.model_info(repo_id, revision=revision or "main").sha
    entries = _list_cached(repo_id, commit) or api.list_repo_tree(
        repo_id, revision=commit, recursive=True
    )
    files = _required(entry for entry in entries if isinstance(entry, RepoFile))
    size = sum(file.size for file in files)
    if size >= LARGE_DOWNLOAD_BYTES and not _find_cached(repo_id, commit):
        announce(f"Downloading {repo_id} from the Hugging Face Hub: {size / 1e6:.0f} MB")
    fetch = partial(
        snapshot_download, repo_id, allow_patterns=_patterns(files), tqdm_class=DelayedProgressBar
    )
    # Given a branch, the client moves it in the cache before it downloads any file. After a failed
    # download, the earlier snapshot could then no longer be found offline.
    folder = Path(fetch(revision=commit))
    return folder if _find_cached(repo_id, revision) == folder else Path(fetch(revision=revision))


def _required(entries: Iterable[RepoFile]) -> list[RepoFile]:
    """Select the settings, the tokenizer, the modules and one format of the weights."""
    files = list(entries)
    top = [file.path for file in files if "/" not in file.path]
    formats = [kind for kind in _WEIGHT_FORMATS if any(fnmatch(path, kind) for path in top)]
    patterns = [*_SMALL_FILES, *formats[:1]]
    wanted = {path for path in top if any(fnmatch(path, pattern) for pattern in patterns)}
    return [file for file in files if file.path in wanted or fnmatch(file.path, _MODULE_FILES)]


def _patterns(files: Iterable[RepoFile]) -> list[str]:
    return [glob.escape(file.path) for file in files]

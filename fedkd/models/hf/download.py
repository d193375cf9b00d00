"""Download files from the Hugging Face Hub, whose client is slow to import."""

from __future__ import annotations

from contextlib import suppress
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Any

from huggingface_hub import HfApi, snapshot_download
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError
from huggingface_hub.hf_api import RepoFile
from huggingface_hub.utils.tqdm import tqdm

from fedkd._utils.progress import BAR_DELAY_SECONDS, announce

LARGE_DOWNLOAD_BYTES = 10_000_000  # larger downloads are announced to the user


class DelayedProgressBar(tqdm):
    """A download progress bar that only appears after a delay."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        settings = {"delay": BAR_DELAY_SECONDS} | settings
        super().__init__(*arguments, **settings)  # type: ignore[no-untyped-call]  # untyped in tqdm


def fetch_snapshot(
    name: str, revision: str | None, allow: list[str], ignore: str | None = None
) -> Path:
    """Update a repository's files in the Hub cache, and return their directory.

    Args:
        name: Hub ID of the repository.
        revision: Branch, tag or commit, or None for the default branch.
        allow: Glob patterns of the files to download.
        ignore: Glob pattern of files to skip.
    """
    files: Any = {"revision": revision, "allow_patterns": allow, "ignore_patterns": ignore}
    fetch = partial(snapshot_download, name, **files, tqdm_class=DelayedProgressBar)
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
    with suppress(Exception):  # Their types depend on the version of huggingface_hub.
        hub = HfApi()
        # Without a connection, this fails at once, whereas the listing would retry for 23 seconds.
        hub.model_info(name, revision="main")
        files = [entry for entry in hub.list_repo_tree(name) if isinstance(entry, RepoFile)]
        wanted = [file for file in files if any(fnmatch(file.path, glob) for glob in patterns)]
        size = sum(file.size for file in wanted)
        if size >= LARGE_DOWNLOAD_BYTES:
            announce(f"Downloading {name} from the Hugging Face Hub: {size / 1e6:.0f} MB")

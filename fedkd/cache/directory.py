"""Keep the cache private, since it has teachers, queries and the embeddings of private texts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedkd._utils.files import check_access
from fedkd._utils.permissions import is_private_dir, is_store, make_private_dir, make_private_store

SUBDIRECTORIES = (
    "baselines",
    "embeddings",
    "encoders",
    "generators",
    "predictions",
    "rows",
    "students",
    "teachers",
    "weights",
)


def protect_cache(root: Path, subdirectories: Sequence[str] = SUBDIRECTORIES) -> None:
    """Create a cache, or close an existing one, so that other users and Git see none of it.

    Args:
        root: The cache. The user may have made it, as for ``FEDKD_CACHE`` or ``~/.cache``.
        subdirectories: What to create and close instead of ``root`` in that case.
    """
    check_access(root)
    if not root.exists() or is_private_dir(root) or _is_unmarked_cache(root):
        make_private_dir(root)
    else:
        for name in subdirectories:
            make_private_store(root / name)


def _is_unmarked_cache(root: Path) -> bool:
    """Recognize the default cache of fedkd 0.8 by its name and contents."""
    if root.name != ".cache" or root.is_symlink():
        return False
    paths = list(root.iterdir())
    is_own = (p.name in SUBDIRECTORIES and is_store(p) and not is_private_dir(p) for p in paths)
    return bool(paths) and all(is_own)

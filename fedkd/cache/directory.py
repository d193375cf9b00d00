"""Keep the cache private, since it has teachers, queries and the embeddings of private texts."""

from collections.abc import Sequence
from pathlib import Path

from fedkd._utils.file_access import check_access
from fedkd._utils.permissions import is_private_dir, make_private_dir, make_private_store

SUBDIRECTORIES = (
    "answers",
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
    if not root.exists() or is_private_dir(root):
        make_private_dir(root)
    else:
        for name in subdirectories:
            make_private_store(root / name)

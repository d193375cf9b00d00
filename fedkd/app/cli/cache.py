"""``fedkd cache``: list and prune the stage cache."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Annotated

import typer

from fedkd.errors import FedkdError, closest

_FOLDER_HELP = "Results or cache directory. Defaults to $FEDKD_CACHE, or else runs."
_STAGES = (
    "teachers",
    "predictions",
    "students",
    "baselines",
    "embeddings",
    "encoders",
    "responses",
)


def cache(
    folder: Annotated[Path | None, typer.Argument(exists=True, help=_FOLDER_HELP)] = None,
    *,
    stage: Annotated[str | None, typer.Option(help=f"Select {', '.join(_STAGES)}.")] = None,
    older_than: Annotated[
        float, typer.Option(min=0, metavar="DAYS", help="Select entries unused for this long.")
    ] = 0,
    prune: Annotated[bool, typer.Option("--prune", help="Delete the selected entries.")] = False,
) -> None:
    """List or prune cached teachers, predictions and students. Finished runs are not affected."""
    from fedkd._utils.cache.stages import CACHE_VARIABLE, shared_cache_dir
    from fedkd._utils.files import file_lock
    from fedkd.app.report.formatting import format_bytes
    from fedkd.app.report.terminal.table import print_table

    if stage and stage not in _STAGES:
        message = f"$key must be one of {', '.join(_STAGES)}, but it is $value."
        raise FedkdError(message, key="--stage", value=stage, suggestion=closest(stage, _STAGES))
    pattern = "[0-9a-f]" * 32 + ".[sz]*[ep]"  # .zip or .sqlite, and never a user's own file
    root = folder
    if root is None and os.environ.get(CACHE_VARIABLE):
        root = shared_cache_dir("")
    root = root or Path("runs")
    caches = root, root / ".cache", *root.glob("*/.cache")  # each output URL has its own
    rows = []
    cutoff = time.time() - older_than * 86400
    stages = [stage] if stage else _STAGES
    for name in stages:
        found = ((file, file.stat()) for path in caches for file in path.glob(f"{name}/{pattern}"))
        entries = {file: stat for file, stat in found if stat.st_mtime <= cutoff}
        if entries:
            used = time.localtime(max(stat.st_mtime for stat in entries.values()))
            size = format_bytes(sum(stat.st_size for stat in entries.values()))
            rows.append([name, str(len(entries)), size, time.strftime("%F %R", used)])
        if prune:
            for file in entries:
                with file_lock(file.with_suffix(".lock")):
                    file.unlink(missing_ok=True)
    heading = f"Deleted from {root}:" if prune else f"Entries in {root}:"
    if rows:
        typer.echo(heading)
        print_table(["stage", "entries", "size", "last used"], rows, left=1)
    else:
        typer.echo(f"{heading} none")

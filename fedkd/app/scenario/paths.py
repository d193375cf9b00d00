"""Resolution of a scenario's relative input paths.

A resolved path has the form ``<run.input_dir>/./<relative path>``. It opens from any working
directory, and the ``/./`` marks the machine-specific part, which is neither hashed nor saved.
"""

import os
import re
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Literal

from fedkd.errors import ScenarioError

Table = dict[str, Any]
PathKind = Literal["file", "dataset", "schema", "model"]  # all but files can be given by name
# In-memory data are saved below `<run.output_dir>/.data/<hash of their content>/`.
SNAPSHOT_DIR = re.compile(r"^(.*/)?\.data/(?=[0-9a-f]{16}/)")
_MODELS = ("student", "teacher", "teacher.override.*")
_PATH_KEYS: dict[PathKind, list[str]] = {
    "file": ["plugins.*", "labels.matrix", "server.model_path", "run.parent"],
    "dataset": [
        "data.source",
        "data.source.*",
        "data.transfer.source",
        "server.source",
    ],
    "schema": ["data.schema"],
    "model": ["labels.encoder", "student.encoder", "topics.encoder"]
    + [key for model in _MODELS for key in (f"{model}.name", f"topics.{model}.encoder")],
}


def snapshot_root(output_dir: str) -> Path:
    """Return the directory in which the runs of an output directory save in-memory data."""
    return Path(output_dir).resolve() / ".data"


def resolve_paths(
    values: Table,
    folder: Path = Path(),
    is_override: Callable[[list[str]], bool] = lambda _: False,
    *,
    strict: bool = True,
) -> Table:
    """Resolve the relative paths of an unvalidated scenario in place, and return the scenario.

    Args:
        values: The scenario's tables.
        folder: Directory of the scenario file.
        is_override: Whether a key's value is relative to the working directory instead.
        strict: Whether to raise ``ScenarioError`` if a path only exists in the working directory.
    """
    run = values.get("run", {})
    cwd = Path.cwd()
    if not isinstance(run, dict):
        return values  # reported by validation
    given = run.get("input_dir") or ""
    if not isinstance(given, str):
        return values  # likewise
    if given and is_override(["run", "input_dir"]):
        folder = cwd
    base = (folder / Path(given).expanduser()).resolve()
    run = dict(run)
    if run:
        values["run"] = run
    for kind, location, parent, key in _find_paths(values):
        path = parent[key]
        root = cwd if is_override(location) else base
        if path.startswith(f"{base}/./"):  # resolved before
            run["input_dir"] = str(base)
        if not path.strip() or path.startswith(("/", "~")) or is_dataset_name(kind, path):
            continue
        if not os.path.lexists(root / path):
            if strict and os.path.lexists(path):
                raise ScenarioError(
                    f"$key is $value, which exists in the working directory but not in {base}.",
                    key=".".join(location),
                    value=path,
                    code="path_in_working_dir",
                    suggestion=relative_path(path, base),
                    hint="Paths in a scenario file are relative to that file.",
                )
            is_path = kind in ("file", "schema") or "." in (path if kind == "dataset" else path[0])
            if root == cwd or not is_path:
                continue  # a Hub ID, or a mistake that its loader reports
        parent[key] = f"{base}/./{path if root == base else relative_path(path, base)}"
        run["input_dir"] = str(base)
    if run:
        values["run"] = run
    return values


def unresolve_paths(values: Table, input_dir: str | None) -> Table:
    """Undo :func:`resolve_paths` in place, and return the scenario."""
    if input_dir:
        for _, _, parent, key in _find_paths(values):
            parent[key] = parent[key].removeprefix(f"{input_dir}/./")
    return values


def relativize_paths(values: Table, folder: Path) -> None:
    """Let the absolute paths below ``folder`` be stored as relative ones, in place."""
    base = Path(values.get("run", {}).get("input_dir") or folder).resolve()
    for _, _, parent, key in _find_paths(values):
        path = Path(parent[key])
        if path.is_relative_to(folder.resolve()) and not parent[key].startswith(f"{base}/./"):
            parent[key] = f"{base}/./{os.path.relpath(path, base)}"
            values.setdefault("run", {})["input_dir"] = str(base)


def strip_snapshot_dir(values: Table) -> None:
    """Reduce the paths of saved in-memory data to their content's hash and their name, in place."""
    for _, _, parent, key in _find_paths(values):
        parent[key] = SNAPSHOT_DIR.sub("", parent[key])


def strip_directories(values: Table) -> list[str]:
    """Reduce a scenario's resolved paths to file names in place, and return the former paths."""
    paths = []
    for _, _, parent, key in _find_paths(values):
        if parent[key].startswith(("/", "~")):
            paths.append(os.path.normpath(parent[key]))
            parent[key] = Path(parent[key]).name
    return list(dict.fromkeys(paths))


def model_names(values: Table) -> list[str]:
    """Return the distinct Hub IDs and directories of the models that a scenario's tables name."""
    return sorted({parent[key] for kind, _, parent, key in _find_paths(values) if kind == "model"})


def relative_path(path: str | Path, folder: Path) -> str:
    """Make ``path`` relative to the scenario directory. Absolute paths are unchanged."""
    file = Path(path)
    folder = folder.resolve()
    if not file.is_absolute() and folder != Path.cwd():
        file = Path(os.path.relpath(file.parent.resolve() / file.name, folder))
    return f"./{file}" if is_dataset_name("dataset", str(file)) else str(file)


def path_kind(location: Sequence[str]) -> PathKind | None:
    """Return the kind of path a key can hold, given its parts, or None if it never holds one."""
    for kind, patterns in _PATH_KEYS.items():
        for parts in (pattern.split(".") for pattern in patterns):
            if len(parts) == len(location) and all(map(fnmatchcase, location, parts, strict=True)):
                return kind
    return None


def is_dataset_name(kind: PathKind, name: str) -> bool:
    """Return whether a dataset or schema is given by a public name instead of a path."""
    if kind not in ("dataset", "schema"):
        return False
    from fedkd.data.catalog import recipes  # noqa: PLC0415 (slows down --help)

    if kind == "schema":
        return recipes.bundled_schema(name) is not None
    return name.startswith(("generated:", "sklearn:", "hub:")) or bool(recipes.dataset_name(name))


def _find_paths(values: Table) -> Iterator[tuple[PathKind, list[str], Any, str | int]]:
    """Yield the kind, key path, parent table or list, and key of each string that can be a path."""
    for kind, patterns in _PATH_KEYS.items():
        for location, parent, key in (m for p in patterns for m in _match(values, *p.split("."))):
            yield kind, location, parent, key


def _match(node: Any, first: str, *rest: str) -> Iterator[tuple[list[str], Any, str | int]]:
    if not isinstance(node, dict | list):
        return
    keys = list(node) if isinstance(node, dict) else list(range(len(node)))
    for key in [key for key in keys if first in ("*", key)]:
        if rest:
            yield from (([str(key), *path], p, k) for path, p, k in _match(node[key], *rest))
        elif isinstance(node[key], str):
            yield [str(key)], node, key

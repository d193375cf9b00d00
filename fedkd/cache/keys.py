"""Cache keys: hashes of settings, data and code."""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import platform
import re
import sys
import sysconfig
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from dataclasses import is_dataclass
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
from pydantic import BaseModel

from fedkd._utils.compute_settings import current_runtime
from fedkd._utils.files import BUNDLED_DIR, bundled_path, hash_directory, hash_file
from fedkd._utils.offload import embedding_device_type
from fedkd._utils.registry import patching_plugins
from fedkd._utils.remote_files import fetch
from fedkd._utils.user_code import find_function, is_fingerprinted

_LIBRARIES = ("torch", "numpy", "scipy", "scikit_learn", "numba", "opacus")
_HF_LIBRARIES = ("transformers", "tokenizers", "sentence_transformers", "peft")
_IMAGE_LIBRARIES = ("pillow", "timm", "torchvision")
_PACKAGE = BUNDLED_DIR.parent
_STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib"))
_IMPORT = re.compile(r"^\s*(?:from|import) (\.*)([\w.]*)", re.MULTILINE)


class Digestible(ABC):
    """Base class of objects that tell :func:`digest` what identifies their content."""

    @abstractmethod
    def digest_parts(self) -> object:
        """Return values that :func:`digest` can hash, and that change whenever the content does."""


def digest(inputs: object) -> str:
    """Hash a nest of JSON values, arrays, dataclasses, configurations and paths.

    A path stands for its content. A configuration also covers the files that it names and, if it
    is a third-party class, its source code. Other objects raise ``TypeError``.

    >>> digest(np.zeros(2)) == digest(np.zeros(2)) != digest(np.zeros((2, 1)))
    True
    """
    return hashlib.sha256(json.dumps(inputs, default=_describe).encode()).hexdigest()[:32]


def fields_except(value: Any, *ignored: str) -> dict[str, Any]:
    """Return an object's fields for a key. Listing the irrelevant ones keeps new fields covered."""
    names = value.__dataclass_fields__ if is_dataclass(value) else dict(value)
    return {name: getattr(value, name) for name in names if name not in ignored}


def environment_key(sources: tuple[str, ...] | None = None) -> str:
    """Hash what every result depends on: fedkd's source code, its libraries and the hardware.

    Args:
        sources: The only files that the result depends on, relative to the ``fedkd`` package.
            By default, it depends on all of fedkd and both apps.
    """
    numerics = current_runtime().numerics
    hardware = numerics.deterministic and (embedding_device_type(), platform.machine())
    code = code_hash() if sources is None else [_first_hash(_PACKAGE / name) for name in sources]
    return digest([code, _library_versions(), numerics, hardware, patching_plugins()])


@cache
def code_hash() -> str:
    """Return the SHA-256 hash of the source files of fedkd and both apps."""
    hasher = hashlib.sha256()
    for package in (_PACKAGE, bundled_path("clients"), bundled_path("server")):
        for file in sorted(package.rglob("*.py")):
            name = file.relative_to(package.parent).as_posix()
            if not name.startswith(f"fedkd/{BUNDLED_DIR.name}/"):
                hasher.update(f"{name}\0".encode())
                hasher.update(hashlib.sha256(file.read_bytes()).digest())
    return hasher.hexdigest()


@cache
def _library_versions() -> list[str]:
    found = {file.stem for entry in sys.path for file in Path(entry).glob("*.dist-info")}
    relevant = _LIBRARIES + _HF_LIBRARIES + _IMAGE_LIBRARIES
    return sorted(name for name in found if name.partition("-")[0] in relevant)


def _describe(value: Any) -> object:  # noqa: PLR0911  # one return per type
    if isinstance(value, Path):
        return hash_directory(fetch(value), "")
    if isinstance(value, ModuleType):
        return source_hashes(source_files(value))
    if isinstance(value, BaseModel):
        kind = type(value)
        files = list(getattr(value, "files", tuple)())
        if not kind.__module__.startswith("fedkd."):
            files.append(inspect.getmodule(kind))
            names = (name for _, name in value if isinstance(name, str))
            files += map(Path, filter(os.path.isfile, names))
        # The model opens these paths on this node, so they are not fetched from the driver.
        files = [hash_directory(file, "") if isinstance(file, Path) else file for file in files]
        return kind.__qualname__, value.model_dump(mode="json"), files
    if isinstance(value, Digestible):
        return value.digest_parts()
    if is_dataclass(value):
        return fields_except(value)
    if hasattr(value, "indptr"):  # a sparse matrix
        return value.shape, value.indptr, value.indices, value.data
    array = np.asarray(value, order="C")
    if array.dtype.hasobject:
        raise TypeError(f"Cannot derive a cache key from {type(value).__name__}.")
    return array.dtype.str, array.shape, hashlib.sha256(array.data).hexdigest()


_first_hash = cache(hash_file)


def source_hashes(files: Iterable[Path]) -> list[tuple[str, str]]:
    """Hash each file as this process first saw it, and as it is now, since it may run either."""
    return [(_first_hash(file), hash_file(file)) for file in files]


def source_files(root: ModuleType) -> list[Path]:
    """List a module's file and those it imports, except from fedkd and other installed packages."""
    modules = [root]
    files = []
    for module in modules:
        file = Path(vars(module).get("__file__") or "")
        package = module.__name__.partition(".")[0]
        installed = is_installed(file)
        is_library = package == "fedkd" or (installed and not root.__name__.startswith(package))
        if not is_library and file.is_file():
            files.append(file)
            text = file.read_text(errors="ignore")  # imported constants do not name their module
            names = re.findall(r"^\s*from (\S+) import", text, re.MULTILINE)
            names = [f"{module.__package__}{n}" if n[0] == "." else n for n in names]
            used = [*map(inspect.getmodule, vars(module).values()), *map(sys.modules.get, names)]
            modules += [other for other in dict.fromkeys(used) if other and other not in modules]
    for file in files:  # A function may import a module that has not been loaded yet.
        files += [other for other in dict.fromkeys(_imported_files(file)) if other not in files]
    return files[:1] + sorted(files[1:])


def _imported_files(file: Path) -> Iterator[Path]:
    """Yield the user's modules that a file's import statements name, and all of such a package."""
    folders = [
        folder for folder in map(Path.absolute, map(Path, sys.path)) if not is_installed(folder)
    ]
    for dots, name in _IMPORT.findall(file.read_text(errors="ignore")):
        if name.partition(".")[0] == "fedkd":
            continue
        for folder in [file.parents[len(dots) - 1]] if dots else folders:
            path = folder.joinpath(*name.split("."))
            yield from filter(Path.is_file, [Path(f"{path}.py"), *path.glob("*.py")])


def is_installed(path: Path) -> bool:
    """Return whether a path belongs to an installed package or to the standard library."""
    return "-packages/" in f"{path}/" or path.is_relative_to(_STANDARD_LIBRARY)


def function_files(name: str, key: str) -> list[Path]:
    """Return a registered function's source files, or none if its name has a fingerprint.

    Raises:
        ScenarioError: For the setting ``key``, if this machine does not know the function.
    """
    module = None if is_fingerprinted(name) else inspect.getmodule(find_function(name, key))
    return source_files(module) if module else []

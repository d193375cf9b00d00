"""Import of a scenario's plugin files."""

import hashlib
import importlib.util
import re
import sys
import traceback
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from fedkd._utils.remote_files import fetch_input
from fedkd._utils.user_code import registered_functions
from fedkd.errors import ScenarioError

_PATCH = re.compile(rb"^(\w+(\.\w+)+ *=|setattr\()", re.MULTILINE)  # as in `module.function = mine`


@dataclass(frozen=True)
class Plugin:
    """An imported plugin file.

    Attributes:
        module: Its module.
        sha256: The hash of its contents at import time.
        is_patch: Whether it acts by side effects, and not only where a setting names it.
    """

    module: ModuleType
    sha256: str
    is_patch: bool


_plugins: dict[Path, Plugin] = {}


def load_plugins(files: Iterable[str | Path], copies: Mapping[str, str] = {}) -> tuple[str, ...]:
    """Import each plugin file, or its entry in ``copies``, once and return the absolute paths.

    Their classes take precedence over any of the same name that this process loaded earlier.

    Raises:
        ScenarioError: If a file is missing or cannot be imported.
    """
    paths = tuple(Path(file).resolve() for file in files)
    for path in paths:
        source = fetch_input(copies.get(str(path), str(path)))
        if path not in _plugins:
            _plugins[path] = _import_file(path, source)
        _plugins[path].module.__file__ = str(source)  # A Ray worker outlives a run's copies.
    # The threads of a sweep read the dictionary, so leave it alone if the order is right.
    latest = list(dict.fromkeys(paths))
    if latest and list(_plugins)[-len(latest) :] != latest:
        for path in latest:
            _plugins[path] = _plugins.pop(path)
    return tuple(str(path) for path in paths)


def loaded_plugins() -> dict[str, str]:
    """Map the plugin files that this process has imported to their copies on this node."""
    return {str(path): str(plugin.module.__file__) for path, plugin in _plugins.items()}


def plugin_hash(file: str | Path) -> str | None:
    """Return the SHA-256 hash of a plugin at import time, or None if it was not imported."""
    plugin = _plugins.get(Path(file).resolve())
    return None if plugin is None else plugin.sha256


def plugin_modules(files: Iterable[str]) -> list[ModuleType]:
    """Return the modules of those plugin files that have been imported."""
    return [_plugins[path].module for path in map(Path, files) if path in _plugins]


def patching_plugins() -> list[str]:
    """Return the hashes of the imported plugins that act by side effects, so may affect any row."""
    return sorted(plugin.sha256 for plugin in _plugins.values() if plugin.is_patch)


def _import_file(original: Path, path: Path) -> Plugin:
    """Import a file under a unique module name, so that it cannot shadow another module."""
    name = f"fedkd_plugin_{path.stem}_{hashlib.sha256(str(original).encode()).hexdigest()[:8]}"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None or not path.is_file():
        hint = "Paths in a scenario file are relative to that file."
        raise ScenarioError(
            "The plugin $value is not a Python file.", key="plugins", value=str(path), hint=hint
        )
    source = path.read_bytes()
    functions = registered_functions()
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    try:
        spec.loader.exec_module(module)
    except Exception as error:
        del sys.modules[name]
        frames = traceback.extract_tb(error.__traceback__)
        lines = [frame.lineno for frame in frames if frame.filename == spec.origin]
        location = f" (line {lines[-1]})" if lines else ""
        is_missing = isinstance(error, ModuleNotFoundError)
        raise ScenarioError(
            f"Cannot import the plugin $value{location}: {error!r}.",
            key="plugins",
            value=str(path),
            hint="Install that module, or add its directory to PYTHONPATH." if is_missing else None,
        ) from error
    has_names = registered_functions() != functions or any(
        map(_extends_fedkd, vars(module).values())
    )
    is_patch = not has_names or bool(_PATCH.search(source))
    return Plugin(module, hashlib.sha256(source).hexdigest(), is_patch)


def _extends_fedkd(value: object) -> bool:
    """Return whether a value is a third-party subclass of one of fedkd's classes."""
    if not isinstance(value, type):
        return False
    is_ours = [kind.__module__.startswith("fedkd.") for kind in value.__mro__]
    return any(is_ours) and not is_ours[0]

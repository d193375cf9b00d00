"""Lookup of methods, privacy mechanisms and model types by the names used in scenarios.

A :class:`Registry` searches its table of built-in classes, then the scenario's plugin files
(:func:`load_plugins`), then the entry points of installed packages. Classes are imported on demand,
so a broken third-party class only affects scenarios that use it.
"""

from __future__ import annotations

import hashlib
import importlib.util
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from importlib import import_module, metadata
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Any, Generic, TypeVar, get_args

from pydantic import BaseModel, ValidationError

from fedkd.errors import ScenarioError, expected
from fedkd.validation import suggest, translate_errors

ConfigT = TypeVar("ConfigT", bound=BaseModel)


@dataclass(frozen=True)
class Plugin:
    """A file of a user's own that was imported, and the sha256 of what it held then."""

    module: ModuleType
    sha256: str


_plugins: dict[Path, Plugin] = {}


@dataclass(frozen=True)
class Registry(Generic[ConfigT]):
    """The classes of one base by the names that a scenario calls them.

    Attributes:
        package: Entry point group for third-party classes, such as ``"fedkd.methods"``.
        base: class that all of them extend.
        builtin_paths: The ``"module:Class"`` path of each built-in class, by name.
        key: field that holds the name, as ``name: Literal["majority"] = "majority"``.
    """

    package: str
    base: type[ConfigT]
    builtin_paths: Mapping[str, str]
    key: str = "name"

    def find(self, name: str) -> type[ConfigT] | None:
        """Return the class of a name, or None where nobody has it.

        Raises:
            ScenarioError: the installed package that announces this name cannot be imported.
        """
        if name in self.builtin_paths:
            builtin: type[ConfigT] = resolve_name(self.builtin_paths[name])
            return builtin
        return self._plugged_in().get(name) or self._installed(name)

    def parse(self, table: Mapping[str, Any], path: str) -> ConfigT:
        """Return what a table of a scenario describes: an instance of the class that it names.

        Args:
            table: keys and values as written, the name among them.
            path: where the table stands, such as ``"method.0"``; errors begin with it.

        Raises:
            ScenarioError: an unknown name, key or value, or values that do not fit together, each
                with its whole path and a remedy.
        """
        return parse_config(self._named(table, path), table, path)

    def check(self, table: Mapping[str, Any], path: str) -> None:
        """Check a table that others complete: only what is there can be wrong.

        Raises:
            ScenarioError: an unknown name, key or value, as :meth:`parse` has it.
        """
        kind = self._named(table, path)
        try:
            kind(**table)
        except ValidationError as error:
            faults = [f for f in error.errors() if f["loc"] and f["type"] != "missing"]
            if faults:
                raise translate_errors(faults, kind, path) from error

    def _named(self, table: Mapping[str, Any], path: str) -> type[ConfigT]:
        name = str(table[self.key])
        kind = self.find(name)
        if kind is None:
            noun = self.package.rpartition(".")[2].removesuffix("s")
            raise ScenarioError(
                f"Unknown {noun} $value in $key.",
                key=f"{path}.{self.key}",
                value=name,
                code="unknown_name",
                suggestion=suggest(name, self.names()),
                hint=f"Available {noun}s: {', '.join(self.names())}.",
            )
        return kind

    def names(self) -> tuple[str, ...]:
        """Return every name that :meth:`find` may be asked for, sorted."""
        installed = (point.name for point in self._entry_points())
        return tuple(sorted({*self.builtin_paths, *self._plugged_in(), *installed}))

    def classes(self) -> dict[str, type[ConfigT]]:
        """Return every class by name, but for those of installed packages that are broken."""
        classes = self._plugged_in() | self.built_in()
        for point in self._entry_points():
            with suppress(ScenarioError):
                installed = self._installed(point.name)
                classes |= {} if installed is None else {point.name: installed}
        return classes

    def built_in(self) -> dict[str, type[ConfigT]]:
        """Return the classes that come with fedkd, by name, in order."""
        return {name: resolve_name(path) for name, path in sorted(self.builtin_paths.items())}

    def _plugged_in(self) -> dict[str, type[ConfigT]]:
        return {
            str(name): value
            for plugin in _plugins.values()
            for value in vars(plugin.module).values()
            if isinstance(value, type) and issubclass(value, self.base)
            for name in get_args(value.model_fields[self.key].annotation)
        }

    def _installed(self, name: str) -> type[ConfigT] | None:
        for point in self._entry_points():
            if point.name == name:
                where = f"{point.value!r} of {point.dist.name if point.dist else 'a package'}"
                try:
                    value: Any = point.load()
                except Exception as error:
                    raise ScenarioError(
                        expected(name, where, f"be importable ({error!r})", "mending that package")
                    ) from error
                if not (isinstance(value, type) and issubclass(value, self.base)):
                    kind = f"be a {self.base.__name__}"
                    raise ScenarioError(expected(name, where, kind, "mending that package"))
                return value
        return None

    def _entry_points(self) -> Iterator[metadata.EntryPoint]:
        yield from metadata.entry_points(group=self.package)


@cache
def get_registry(package: str) -> Registry[Any]:
    """Return the registry that a package such as ``"fedkd.privacy.mechanisms"`` holds.

    With it the tables of :mod:`fedkd.scenario`, which lie below all such packages, are validated by
    the classes that they name.
    """
    values = vars(import_module(package)).values()
    return next(value for value in values if isinstance(value, Registry))


def parse_config(kind: type[ConfigT], table: Mapping[str, Any], path: str) -> ConfigT:
    """Return what a table of a scenario describes, as an instance of one class.

    Args:
        kind: the class; its fields are the keys of the table.
        table: keys and values as written.
        path: where the table stands, such as ``"method.0"``; errors begin with it.

    Raises:
        ScenarioError: an unknown key or value, or values that do not fit together, each with its
            whole path and a remedy.
    """
    try:
        return kind(**table)
    except ValidationError as error:
        raise translate_errors(error.errors(), kind, path) from error


def load_plugins(files: Iterable[str | Path]) -> tuple[str, ...]:
    """Import the files of a user's own methods, mechanisms and model kinds, once a process.

    Returns:
        Their whole paths, which another process or directory can use.

    Raises:
        ScenarioError: a file is missing or cannot be imported; it is named, and the others serve.
    """
    paths = tuple(Path(file).resolve() for file in files)
    for path in paths:
        if path not in _plugins:
            _plugins[path] = _import_file(path)
    return tuple(str(path) for path in paths)


def plugin_hash(file: str | Path) -> str | None:
    """Return the sha256 of a plugin as this process imported it, None where it did not."""
    plugin = _plugins.get(Path(file).resolve())
    return None if plugin is None else plugin.sha256


def _import_file(path: Path) -> Plugin:
    """Import a file under a name of its own, so that it can shadow nobody's module."""
    name = f"fedkd_plugin_{path.stem}_{hashlib.sha256(str(path).encode()).hexdigest()[:8]}"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None or not path.is_file():
        remedy = f"a path relative to {Path.cwd()}"
        raise ScenarioError(expected("plugins", str(path), "be a Python file", remedy))
    digest = hashlib.sha256(path.read_bytes()).hexdigest()
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    try:
        spec.loader.exec_module(module)
    except Exception as error:
        del sys.modules[name]
        raise ScenarioError(
            expected("plugins", str(path), f"be importable ({error!r})", "mending that file")
        ) from error
    return Plugin(module, digest)

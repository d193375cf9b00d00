"""What users add: methods, mechanisms and model kinds, one class a file, found by name.

A :class:`Registry` knows the classes of three places, in this order: the modules of its own
package, files that a scenario names (:func:`use_plugins`), and installed packages that announce an
entry point. A class that is broken is an error for whoever asks for it, and for nobody else.
"""

from __future__ import annotations

import hashlib
import importlib.util
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from importlib import import_module, metadata
from pathlib import Path
from types import ModuleType
from typing import Any, Generic, TypeVar, get_args

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from fedkd.errors import (
    ScenarioError,
    expected,
    explain_fault,
    fault_location,
    one_fault_a_place,
    one_of,
)

Kind = TypeVar("Kind", bound=BaseModel)


@dataclass(frozen=True)
class Plugin:
    """A file of a user's own that was imported, and the sha256 of what it held then."""

    module: ModuleType
    digest: str


_plugins: dict[Path, Plugin] = {}


@dataclass(frozen=True)
class Registry(Generic[Kind]):
    """The classes of one base by the names that a scenario calls them.

    Attributes:
        package: package whose modules hold the built-in ones, such as ``"fedkd.methods"``.
        base: class that all of them extend.
        key: field that holds the name, as ``name: Literal["majority"] = "majority"``.
    """

    package: str
    base: type[Kind]
    key: str = "name"

    def find(self, name: str) -> type[Kind] | None:
        """Return the class of a name, or None where nobody has it.

        Only what has to be is imported: first the module that is called like the class.

        Raises:
            ScenarioError: the installed package that announces this name cannot be imported.
        """
        own = _class_of_module(self, name)
        if own is not None:
            return own
        return self._plugged_in().get(name) or self.built_in().get(name) or self._installed(name)

    def parse(self, table: Mapping[str, Any], path: str) -> Kind:
        """Return what a table of a scenario describes: an instance of the class that it names.

        Args:
            table: keys and values as written, the name among them.
            path: where the table stands, such as ``"method.0"``; errors begin with it.

        Raises:
            ScenarioError: an unknown name, key or value, or values that do not fit together, each
                with its whole path and a remedy.
        """
        return parse_table(self._named(table, path), table, path)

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
                raise _explained(faults, kind, path) from error

    def _named(self, table: Mapping[str, Any], path: str) -> type[Kind]:
        name = str(table[self.key])
        kind = self.find(name)
        if kind is None:
            noun = self.package.rpartition(".")[2].removesuffix("s")
            relation, remedy = f"be a known {noun}", one_of(name, self.names())
            raise ScenarioError(expected(f"{path}.{self.key}", name, relation, remedy))
        return kind

    def names(self) -> tuple[str, ...]:
        """Return every name that :meth:`find` may be asked for, sorted."""
        classes = self.built_in() | self._plugged_in()
        return tuple(sorted({*classes, *(point.name for point in self._entry_points())}))

    def classes(self) -> dict[str, type[Kind]]:
        """Return every class by name, but for those of installed packages that are broken."""
        classes = self.built_in() | self._plugged_in()
        for point in self._entry_points():
            with suppress(ScenarioError):
                installed = self._installed(point.name)
                classes |= {} if installed is None else {point.name: installed}
        return classes

    def built_in(self) -> dict[str, type[Kind]]:
        """Return the classes that come with fedkd, by name, in order."""
        classes = self.classes_of(map(import_module, _defining_modules(self.package, self.key)))
        return dict(sorted(classes.items()))

    def _plugged_in(self) -> dict[str, type[Kind]]:
        return self.classes_of(plugin.module for plugin in _plugins.values())

    def classes_of(self, modules: Iterable[ModuleType]) -> dict[str, type[Kind]]:
        """Return the classes that some modules define, by name."""
        return {
            str(name): value
            for module in modules
            for value in vars(module).values()
            if isinstance(value, type) and issubclass(value, self.base)
            for name in get_args(value.model_fields[self.key].annotation)
        }

    def _installed(self, name: str) -> type[Kind] | None:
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
def _class_of_module(registry: Registry[Kind], name: str) -> type[Kind] | None:
    """Return the class of a name in the built-in module that is called like it, None for none."""
    module = name.replace("-", "_")
    if not module.isidentifier() or not importlib.util.find_spec(f"{registry.package}.{module}"):
        return None
    return registry.classes_of([import_module(f"{registry.package}.{module}")]).get(name)


@cache
def _defining_modules(package: str, key: str) -> tuple[str, ...]:
    """Return the modules of a package that define a name; what they build on takes long to import.

    Args:
        package: such as ``"fedkd.models"``.
        key: field that holds the names.
    """
    files = (file for place in import_module(package).__path__ for file in Path(place).glob("*.py"))
    mark = f"    {key}: Literal["
    return tuple(f"{package}.{f.stem}" for f in files if mark in f.read_text(encoding="utf-8"))


@cache
def registry_of(package: str) -> Registry[Any]:
    """Return the registry that a package such as ``"fedkd.privacy.mechanisms"`` holds.

    With it the tables of :mod:`fedkd.scenario`, which lie below all such packages, are validated by
    the classes that they name.
    """
    values = vars(import_module(package)).values()
    return next(value for value in values if isinstance(value, Registry))


def parse_table(kind: type[Kind], table: Mapping[str, Any], path: str) -> Kind:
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
        raise _explained(error.errors(), kind, path) from error


def _explained(faults: Sequence[ErrorDetails], kind: type[BaseModel], path: str) -> ScenarioError:
    return ScenarioError("\n".join(text for *_, text in explain_faults(faults, kind, path)))


def explain_faults(
    faults: Sequence[ErrorDetails], kind: type[BaseModel], path: str = ""
) -> Iterator[tuple[ErrorDetails, list[str], str]]:
    """Yield each mistake once, the keys that lead to it in its table, and what to tell the user.

    ``path`` leads to the table itself.
    """
    for fault in one_fault_a_place(faults):
        location = fault_location(fault)
        key = ".".join([path, *location] if path else location)
        beside, inner = keys_at(kind, location[:-1]), keys_at(kind, location)
        yield fault, location, explain_fault(fault, key, beside, inner)


def keys_at(model: type[BaseModel], location: list[str]) -> list[str]:
    """Return the keys that the table at this location may hold; empty where there is no table."""
    current: type[BaseModel] | None = model
    for part in location:
        if part.isdecimal() or current is None:
            continue
        fields = {field.alias or name: field for name, field in current.model_fields.items()}
        current = table_in(fields[part].annotation) if part in fields else None
    if current is None:
        return []
    return [field.alias or name for name, field in current.model_fields.items()]


def table_in(annotation: Any) -> type[BaseModel] | None:
    """Return the table that a key of this type holds, or None for a plain value."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    for argument in get_args(annotation):
        table = table_in(argument)
        if table is not None:
            return table
    return None


def use_plugins(files: Iterable[str | Path]) -> tuple[str, ...]:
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


def plugin_digest(file: str | Path) -> str | None:
    """Return the sha256 of a plugin as this process imported it, None where it did not."""
    plugin = _plugins.get(Path(file).resolve())
    return None if plugin is None else plugin.digest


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

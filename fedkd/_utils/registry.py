"""Lookup of methods, privacy mechanisms, models and input types by the names used in scenarios.

A :class:`Registry` searches its table of built-in classes, then the scenario's plugin files
(:func:`load_plugins`), then the entry points of installed packages. Classes are imported on demand,
so a broken third-party class only affects scenarios that use it.
"""

import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, lru_cache
from importlib import metadata
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Any, get_args

from pydantic import BaseModel, ValidationError

from fedkd._utils.config_errors import suggest, translate_errors
from fedkd._utils.plugins import loaded_plugins, plugin_modules
from fedkd._utils.session import current_session
from fedkd.errors import ArgumentError, ScenarioError

_import_class = cache(resolve_name)  # A client looks up several classes for every request.


@dataclass(frozen=True)
class Registry[T]:
    """A mapping from the names used in scenarios to subclasses of one base class.

    Attributes:
        package: Entry point group for third-party classes, such as ``"fedkd.methods"``.
        base: Base class of all registered classes.
        builtin_paths: The ``"module:Class"`` path of each built-in class, by name.
        key: Field that declares the name, as in ``name: Literal["majority"] = "majority"``.
        advice: What to say about an unknown name, where a similar spelling is no safe guess.
    """

    package: str
    base: type[T]
    builtin_paths: Mapping[str, str]
    key: str = "name"
    advice: str = ""

    def find(self, name: str) -> type[T] | None:
        """Return the class registered under ``name``, or None if there is none.

        Raises:
            ScenarioError: If the entry point with this name cannot be loaded.
        """
        if name in self.builtin_paths:
            builtin: type[T] = _import_class(self.builtin_paths[name])
            return builtin
        return self._plugin_classes().get(name) or self._load_entry_point(name)

    def is_third_party(self, name: str) -> bool:
        """Return whether a name belongs to a plugin, an entry point or a class in memory."""
        return name not in self.builtin_paths and self.find(name) is not None

    def parse[ConfigT: BaseModel](
        self: Registry[ConfigT], table: Mapping[str, Any], path: str
    ) -> ConfigT:
        """Instantiate the class named in a scenario table. See :func:`parse_config`."""
        return parse_config(self._class_for(table, path), table, path)

    def check[ConfigT: BaseModel](
        self: Registry[ConfigT], table: Mapping[str, Any], path: str
    ) -> None:
        """Validate a partial config table, ignoring missing keys and constraints between keys."""
        kind = self._class_for(table, path)
        try:
            kind(**table)
        except ValidationError as error:
            details = [f for f in error.errors() if f["loc"] and f["type"] != "missing"]
            if details:
                raise translate_errors(details, kind, path) from error

    def _class_for(self, table: Mapping[str, Any], path: str) -> type[T]:
        return self.require(str(table[self.key]), f"{path}.{self.key}")

    def require(self, name: str, key: str) -> type[T]:
        """Return a registered class, or raise :class:`ScenarioError` for the setting ``key``."""
        kind = self.find(name)
        if kind is None:
            noun = self.package.rpartition(".")[2].removesuffix("s")
            suggestion = None if self.advice else suggest(name, self.names())
            hint = f"Available {noun}s: {', '.join(self.names())}. {self.advice}".rstrip()
            if not suggestion:
                hint += f" For your own, list its file in `plugins` and set its `{self.key}` field."
            raise ScenarioError(
                f"Unknown {noun} $value in $key.",
                key=key,
                value=name,
                code="unknown_name",
                suggestion=suggestion,
                hint=hint,
            )
        return kind

    def check_plugins(self, files: Iterable[str]) -> None:
        """Refuse a class in these imported plugin files that shares its name with another class.

        Only one of the two could be found. Base classes of other plugin classes are exempt.

        Raises:
            ScenarioError: If a class repeats or inherits the name of a built-in or plugin class.
        """
        modules = plugin_modules(files)
        kinds = dict.fromkeys(kind for module in modules for kind in self._subclasses_in(module))
        for kind in kinds:
            others = [other for other in kinds if other is not kind]
            is_own = any(kind.__module__ == module.__name__ for module in modules)
            if not is_own or any(issubclass(other, kind) for other in others):
                continue
            taken = {name for other in others for name in self._declared_names(other)}
            for name in self._declared_names(kind):
                if name in taken or name in self.builtin_paths:
                    raise ScenarioError(
                        f"The class {kind.__name__} in $key is named $value, like another class.",
                        key="plugins",
                        value=name,
                        code="duplicate_name",
                        hint=f"Rename it: `{self.key}: Literal['my-{name}'] = 'my-{name}'`.",
                    )

    def has_own_name(self, value: BaseModel) -> bool:
        """Return whether a third-party instance has a name that no built-in or base class has."""
        if not isinstance(value, self.base):
            return False
        name = str(getattr(value, self.key))
        parents = (kind for kind in type(value).__mro__[1:] if issubclass(kind, self.base))
        is_inherited = any(name in self._declared_names(kind) for kind in parents)
        is_declared = name in self._declared_names(type(value))
        return is_declared and not is_inherited and name not in self.builtin_paths

    def names(self) -> tuple[str, ...]:
        """Return all registered names, sorted."""
        installed = _entry_points(self.package).names
        return tuple(sorted({*self.builtin_paths, *self._plugin_classes(), *installed}))

    def classes(self) -> dict[str, type[T]]:
        """Return all registered classes by name, skipping entry points that fail to load."""
        classes = self._plugin_classes() | self.built_in()
        for point in _entry_points(self.package):
            with suppress(ScenarioError):
                if installed := self._load_entry_point(point.name):
                    classes[point.name] = installed
        return classes

    def built_in(self) -> dict[str, type[T]]:
        """Return the built-in classes, sorted by name."""
        return {name: _import_class(path) for name, path in sorted(self.builtin_paths.items())}

    def _plugin_classes(self) -> dict[str, type[T]]:
        in_memory = current_session().classes.items()
        return {name: kind for name, kind in in_memory if issubclass(kind, self.base)} | {
            str(name): value
            for module in plugin_modules(loaded_plugins())
            for value in self._subclasses_in(module)
            for name in self._declared_names(value)
        }

    def _subclasses_in(self, module: ModuleType) -> list[type[T]]:
        kinds = (value for value in vars(module).values() if isinstance(value, type))
        return [kind for kind in kinds if issubclass(kind, self.base)]

    def _declared_names(self, kind: type) -> tuple[str, ...]:
        if issubclass(kind, BaseModel):
            declared = kind.model_fields[self.key]
            default = (declared.default,) if isinstance(declared.default, str) else ()
            return get_args(declared.annotation) or default
        return (vars(kind)[self.key],) if self.key in vars(kind) else ()

    def _load_entry_point(self, name: str) -> type[T] | None:
        for point in _entry_points(self.package).select(name=name):
            try:
                value: Any = point.load()
                if not (isinstance(value, type) and issubclass(value, self.base)):
                    raise TypeError(f"not a subclass of {self.base.__name__}")
            except Exception as error:
                raise ScenarioError(
                    f"Cannot load the entry point $key from $value: {error!r}.",
                    key=name,
                    value=point.value,
                    hint=f"Fix or reinstall {point.dist.name if point.dist else 'its package'}.",
                ) from error
            return value
        return None


def _entry_points(group: str) -> metadata.EntryPoints:
    """Return a group's entry points. Installing a package changes a directory's time stamp."""
    folders = [Path(entry) for entry in sys.path]
    state = tuple((folder, folder.stat().st_mtime_ns) for folder in folders if folder.exists())
    return _scan_packages(group, state)


@lru_cache(maxsize=16)  # A scan takes about as long as a small client's training.
def _scan_packages(group: str, _state: tuple[tuple[Path, int], ...]) -> metadata.EntryPoints:
    return metadata.entry_points(group=group)


def parse_config[ConfigT: BaseModel](
    kind: type[ConfigT], table: Mapping[str, Any], path: str
) -> ConfigT:
    """Validate a scenario table as an instance of ``kind``.

    Raises:
        ScenarioError: If the table is invalid. Keys are prefixed with ``path``, e.g. "method.0".
    """
    try:
        return kind(**table)
    except ValidationError as error:
        raise translate_errors(error.errors(), kind, path) from error


def check_survives_as_table(value: object, key: str, named: Sequence[Registry[Any]] = ()) -> None:
    """Refuse a settings object that would lose its class, and so its code, as a plain table.

    A table keeps only the values. An instance of the user's subclass would therefore run as the
    built-in class, unless its name selects it again.

    Args:
        value: Any setting. The objects within it are checked too.
        key: Its dotted key, for the error.
        named: The registries in which the table's name will be looked up.

    Raises:
        ArgumentError: If it holds an instance of such a subclass.
    """
    items: Iterable[tuple[object, object]] = ()
    if isinstance(value, BaseModel):
        items = value
        ours = [kind for kind in type(value).__mro__ if kind.__module__.startswith("fedkd.")]
        # `BaseConfig` itself has no keys, and plugins derive their own nested tables from it.
        extends_table = any(issubclass(kind, BaseModel) and kind.model_fields for kind in ours)
        is_subclass = extends_table and type(value) not in ours
        if is_subclass and not any(registry.has_own_name(value) for registry in named):
            raise ArgumentError(
                "$key is an instance of your class $value, whose code would not run.",
                key=key or "scenario",
                value=type(value).__name__,
                code="own_subclass",
                hint="Give a model, mechanism or statistic a name of its own, and list its file in "
                "`plugins`. For other settings, pass a dict.",
            )
    elif isinstance(value, dict):
        items = value.items()
    elif isinstance(value, list | tuple):
        items = enumerate(value)
    for name, item in items:
        check_survives_as_table(item, f"{key}.{name}".removeprefix("."), named)

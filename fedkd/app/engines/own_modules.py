"""Give workers the user's modules as the driver has them in memory, and not as they are on disk.

Pickle refers to a function or class by name, so a worker would import its file afresh. That file
may have been edited since, and a notebook may have changed the module's constants.
"""

import io
import pickle
import sys
import sysconfig
from collections.abc import Mapping
from contextlib import ExitStack
from functools import cache
from importlib import metadata
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import cloudpickle

from fedkd._utils.plugins import loaded_plugins, plugin_modules
from fedkd.app.engines.apps import app_module_name

# The ``__path__`` of each of the user's modules, which is empty unless it is a package.
OwnModules = Mapping[str, list[str]]


class NeedsDriver(BaseException):
    """Ends a task that a worker cannot run faithfully. No ``except Exception`` may catch it."""


def find_own_modules() -> OwnModules:
    """Return ``__main__``, and the imported modules that are not part of an installed package.

    Workers import the others by name. These include plugins, packages with an entry point for
    fedkd, and packages with compiled modules, which cannot be pickled.
    """
    # Reading `__dict__` does not make a lazy module import anything.
    modules = {name: getattr(module, "__dict__", {}) for name, module in dict(sys.modules).items()}
    files = {
        name: str(values["__file__"])
        for name, values in modules.items()
        if values.get("__file__") and values.get("__name__") == name
    }
    compiled = (name for name, file in files.items() if file.endswith(tuple(EXTENSION_SUFFIXES)))
    points = (point.module for point in metadata.entry_points() if point.group.startswith("fedkd."))
    plugins = (module.__name__ for module in plugin_modules(loaded_plugins()))
    ours = ("fedkd", app_module_name("clients"), app_module_name("server"))
    by_name = {name.partition(".")[0] for name in (*compiled, *points, *plugins, *ours)}
    is_library_dir = cache(_is_library_dir)
    return {"__main__": []} | {
        name: list(modules[name].get("__path__", ()))
        for name, file in files.items()
        if name.partition(".")[0] not in by_name
        and not any(map(is_library_dir, Path(file).parents))
    }


def _is_library_dir(folder: Path) -> bool:
    """Return whether a directory is the standard library's, or one that pip has installed into."""
    if folder.name in ("site-packages", "dist-packages"):
        return True
    is_standard = folder == Path(sysconfig.get_path("stdlib"))
    return is_standard or (str(folder) in sys.path and any(folder.glob("*.dist-info")))


def dump_by_value(value: object, modules: OwnModules) -> bytes:
    """Pickle a value with the code that it needs from ``modules``, and the globals of that code."""
    definitions = []

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # untyped
        def reducer_override(self, part: Any) -> Any:
            is_own = isinstance(part, type | FunctionType) and part.__module__ in modules
            if is_own and getattr(sys.modules.get(part.__module__), part.__name__, None) is part:
                definitions.append(part)
            return super().reducer_override(part)

    with ExitStack() as undo:
        # The registry belongs to the whole process, and the user may have entries in it.
        for name in (sys.modules.keys() & modules) - cloudpickle.list_registry_pickle_by_value():
            cloudpickle.register_pickle_by_value(sys.modules[name])
            undo.callback(cloudpickle.unregister_pickle_by_value, sys.modules[name])
        pickler = Pickler(buffer := io.BytesIO())
        pickler.dump(value)
        pickler.dump(definitions)
    return buffer.getvalue()


def load_by_value(data: bytes, modules: OwnModules) -> Any:
    """Unpickle the result of :func:`dump_by_value` in a worker, and replace ``modules`` there.

    Their classes and functions can then be found by name, as skops needs to load an estimator. A
    reply also refers to them by name. If a class came back by value, cloudpickle would replace the
    methods of the user's class with copies, which no longer see their module's globals.
    """
    for name, path in modules.items():
        # A plugin may have imported one already. The worker's own `__main__` is of no use.
        if name not in sys.modules or name == "__main__":
            sys.modules[name] = _PartialModule(name)
            sys.modules[name].__path__ = path
    unpickler = pickle.Unpickler(io.BytesIO(data))
    value = unpickler.load()
    for definition in unpickler.load():
        setattr(sys.modules[definition.__module__], definition.__name__, definition)
    return value


class _PartialModule(ModuleType):
    """A module of the user's that has only the classes and functions that came with a task."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__all__":  # Libraries probe all modules for these.
            raise AttributeError(name)
        raise NeedsDriver(f"it imports `{name}` from your module `{self.__name__}` as it runs")

"""Hash a function in memory, with the functions, classes and values that it refers to.

Source files would miss a notebook's cells and changed variables, and pickles differ between
processes.
"""

from __future__ import annotations

import dis
import hashlib
import sys
import uuid
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from importlib.util import find_spec, resolve_name
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

import torch
from torch.nn.utils.parametrize import is_parametrized
from torch.utils.hooks import RemovableHandle

from fedkd._utils.files import hash_file
from fedkd.cache.keys import is_installed

_SCALARS = (type(None), bool, int, float, complex, str, type(...))
# Python's own entries in a class, some of which appear only after it was pickled or inspected.
_BOOKKEEPING = {"__dict__", "__weakref__", "__slotnames__", "__firstlineno__", "_abc_impl"}
_BOOKKEEPING |= {"__annotations__", "__dataclass_fields__", "__dataclass_params__"}
_HOOK_TABLES = {name for name in vars(torch.nn.Module()) if "_hooks" in name}


def fingerprint(value: object) -> str:
    """Return a hash that changes with the code and data, or a random one if they are unreadable.

    >>> fingerprint(lambda: 1) == fingerprint(lambda: 1) != fingerprint(lambda: 2)
    True
    """
    hasher = hashlib.sha256()
    try:
        for token in _tokens(value, {}):
            hasher.update(b"%d:%b" % (len(token), token))
    except Exception:  # An object's `__reduce__` can raise anything.
        return uuid.uuid4().hex
    return hasher.hexdigest()


def _tokens(value: Any, seen: dict[int, tuple[int, object]]) -> Iterator[bytes]:
    """Describe a value depth first. ``seen`` numbers the earlier objects, and keeps them alive."""
    if type(value) is bytes:
        yield value
    elif type(value) in _SCALARS:
        yield repr(value).encode()
    elif id(value) in seen:
        yield b"object %d" % seen[id(value)][0]
    else:
        if not isinstance(value, tuple | frozenset):  # The compiler may or may not share those.
            seen[id(value)] = len(seen), value
        parts = _parts(value)
        yield f"{type(value).__name__} {len(parts)}".encode()
        for part in parts:
            yield from _tokens(part, seen)


def _parts(value: Any) -> list[Any]:  # noqa: PLR0911  # one return per type
    """Return the values that determine how an object behaves."""
    if type(value) in (list, tuple):
        return list(value)
    if type(value) is dict:
        return list(value.items())
    if isinstance(value, set | frozenset):
        return sorted(value, key=repr)
    if isinstance(value, torch.Tensor):
        if torch.nn.parameter.is_lazy(value):
            return []
        data = value.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().tobytes()
        return [str(value.dtype), tuple(value.shape), value.requires_grad, data]
    if isinstance(value, CodeType | FunctionType | ModuleType | type):
        return _code_parts(value)
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, property | cached_property):
        return [value.fget, value.fset] if isinstance(value, property) else [value.func]
    return _pickled_parts(value)


def _pickled_parts(value: Any) -> list[Any]:
    if isinstance(value, RemovableHandle):  # Its hook is hashed with the module.
        return []
    if isinstance(value, torch.nn.Module) and is_parametrized(value):
        # PyTorch gives it a generated subclass, which refuses pickling.
        return [type(value).__bases__, _renumber_hooks(vars(value))]
    reduced = value.__reduce_ex__(4)
    if isinstance(reduced, str):  # the name of a global, such as a cached function
        return [reduced, getattr(value, "__wrapped__", None)]
    if isinstance(value, torch.nn.Module):
        reduced = [_renumber_hooks(part) if isinstance(part, dict) else part for part in reduced]
    return [list(part) if isinstance(part, Iterator) else part for part in reduced]


def _renumber_hooks(state: dict[str, Any]) -> dict[str, Any]:
    """Number a layer's hooks from 0, since PyTorch counts all that the process has registered."""
    tables = {name: state[name] for name in _HOOK_TABLES if state.get(name)}
    ids = sorted({key for table in tables.values() for key in table})
    return state | {
        name: {ids.index(key): hook for key, hook in table.items()}
        for name, table in tables.items()
    }


def _code_parts(value: CodeType | FunctionType | ModuleType | type) -> list[Any]:
    if isinstance(value, CodeType):
        return [value.co_code, value.co_consts, value.co_names, value.co_varnames]
    if isinstance(value, ModuleType):
        file = Path(vars(value).get("__file__") or "")
        package = sys.modules.get(value.__name__.partition(".")[0], value)
        version = str(vars(package).get("__version__"))
        return [value.__name__, version, file.is_file() and hash_file(file)]
    module = sys.modules.get(value.__module__)
    if module and _is_library(module) and "<" not in value.__qualname__:  # not local, no lambda
        return [module, value.__qualname__]
    if isinstance(value, type):
        members = [item for item in vars(value).items() if item[0] not in _BOOKKEEPING]
        return [value.__bases__, members]
    used = [cell.cell_contents for cell in value.__closure__ or ()]
    instructions = list(_instructions(value.__code__))
    names = sorted({i.argval for i in instructions if i.opname in ("LOAD_GLOBAL", "LOAD_NAME")})
    used += [value.__globals__[name] for name in names if name in value.__globals__]
    used += _imported_modules(instructions, value.__globals__.get("__package__"))
    attributes = sorted({i.argval for i in instructions if i.opcode in dis.hasname})
    return [value.__code__, value.__defaults__, value.__kwdefaults__, _members(used, attributes)]


def _imported_modules(
    instructions: list[dis.Instruction], package: str | None
) -> Iterator[ModuleType | None]:
    """Yield the module of each import statement in a function, or None if it is not loaded.

    The function may not have run yet, so the user's own modules are imported here. Otherwise,
    editing one would leave the hash unchanged. Libraries are not, since they can be slow to import.
    """
    steps = [i for i in instructions if i.opname != "EXTENDED_ARG"]
    # The two instructions before an import load its number of dots and the names that it takes.
    for level, members, step in zip(steps, steps[1:], steps[2:], strict=False):
        if step.opname != "IMPORT_NAME":
            continue
        name = step.argval
        with suppress(Exception):  # The function may guard this import, or never reach it.
            name = resolve_name("." * level.argval + name, package)
            spec = find_spec(name.partition(".")[0])
            if spec and not _is_library_file(name, spec.origin or ""):
                __import__(name, fromlist=members.argval or ())
        yield sys.modules.get(name)


def _members(values: list[Any], attributes: list[str]) -> list[Any]:
    """Append what a function may read from the user's modules, as in ``config.WIDTH``."""
    for value in values:
        if isinstance(value, ModuleType) and not _is_library(value):
            for name in attributes:
                with suppress(KeyError):
                    member = vars(value)[name]
                    if not (isinstance(member, ModuleType) and id(member) in map(id, values)):
                        values.append(member)
    return values


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)


def _is_library(module: ModuleType) -> bool:
    return _is_library_file(module.__name__, vars(module).get("__file__") or "")


def _is_library_file(module_name: str, file: str) -> bool:
    package = module_name.partition(".")[0]
    is_known = package in ("fedkd", "torch", *sys.builtin_module_names)
    return package != "__main__" and (is_installed(Path(file)) or is_known)

"""Find the objects that a module holds, and those that it shares with its copy."""

import dis
import gc
import random
import sys
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from logging import Logger
from types import BuiltinMethodType, CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import TreeSpec

Objects = dict[int, Any]  # by ID
# `deepcopy` returns these as they are, although they can refer to a part of a module.
REFERENCES = (FunctionType, BuiltinMethodType, weakref.ref)
_CONSTANTS = frozenset({type(None), bool, int, float, str, bytes})
_CONTAINERS = frozenset({dict, OrderedDict, list, tuple, set})
_NOT_STATE = (type, ModuleType, CodeType, FrameType, Enum, Logger, torch.fx.Graph, TreeSpec)
# The copies of patterns and tables share immutable parts, such as an index.
_OPAQUE_PACKAGES = frozenset({"re", "regex", "_regex", "pandas"})
_GENERATORS = (np.random.BitGenerator, random.Random, torch.Generator)
_STATE = (nn.Module, Tensor, np.ndarray, dict, list, set, deque, bytearray)
_LIBRARIES = sys.stdlib_module_names | _OPAQUE_PACKAGES
_LIBRARIES |= {"fedkd", "numpy", "peft", "timm", "torch", "torchvision", "transformers"}
_MAX_SNAPSHOT_SIZE = 2**20
_BASE_ATTRIBUTES = frozenset(vars(nn.Module()))


def reachable(root: object, skip: Callable[[object], bool] | None = None) -> Objects:
    """Return an object and all that it holds, apart from constants, classes and global variables.

    Args:
        root: Any object.
        skip: Selects further objects to leave out, along with what only they hold.
    """
    found = {}
    pending = [root]
    while pending:
        value = pending.pop()
        if type(value) in _CONSTANTS or id(value) in found:
            continue
        if type(value) in _CONTAINERS:  # Most objects are a layer's empty tables of hooks.
            found[id(value)] = value
            if value:
                pending += gc.get_referents(value)
        elif not (isinstance(value, _NOT_STATE) or (skip and skip(value))):
            found[id(value)] = value
            pending += _referents(value)
    return found


def own_parts(module: nn.Module, contents: Objects, kept: Collection[int] = ()) -> Objects:
    """Return what belongs to a module: its attributes, and the layers that its functions capture.

    The other variables of those functions belong to the user, such as a list to which a hook logs.

    Args:
        module: The module.
        contents: All that is :func:`reachable` from it.
        kept: The IDs of objects that a copy holds too. The callable ones, such as NumPy's and
            PyTorch's operators, count as functions.
    """

    def is_function(value: object) -> bool:
        is_operator = id(value) in kept and callable(value) and not isinstance(value, nn.Module)
        return is_operator or isinstance(value, REFERENCES)

    functions = [value for value in contents.values() if isinstance(value, FunctionType)]
    layers = [value for f in functions for value in _captured(f) if isinstance(value, nn.Module)]
    return reachable([module, *layers], is_function)


def shared_state(
    module: nn.Module, contents: Objects, copy: nn.Module, allowed: Collection[Tensor]
) -> list[Any]:
    """Return the layers, tensors and containers of a module that its copy can still reach.

    Args:
        module: The original.
        contents: All that is :func:`reachable` from it.
        copy: Its copy.
        allowed: Tensors of any shape that are shared on purpose.
    """
    held = reachable(copy)
    held |= {id(value): value for value in _named_layers(held.values())}
    exempt = _state(reachable(allowed))
    state = _state(held)
    suspects = (state.keys() & _state(contents).keys()) - exempt.keys()
    if suspects:
        suspects &= _state(own_parts(module, contents, held)).keys()
    return [state[address] for address in suspects]


def random_generators(module: nn.Module) -> list[Any]:
    """Return the random generators that a module holds, or that its methods and hooks name."""
    held = _with_class_members(module)
    named = [_variables(value) for value in held if isinstance(value, FunctionType)]
    return [value for value in reachable([held, named]).values() if isinstance(value, _GENERATORS)]


def snapshot_variables(module: nn.Module) -> Callable[[], None]:
    """Return a function that resets what a module's code keeps outside the module.

    It covers the variables of the user's classes, the global and captured ones that their functions
    name, and the items and attributes of their values. Deeper objects are left alone, since
    they may belong to another part of the program.
    """
    resets: list[Callable[[], object]] = []
    values: list[Any] = []
    for base in filter(_is_users, _classes(module)):
        members = {name: value for name, value in vars(base).items() if not name.startswith("__")}
        resets.append(partial(_restore_members, base, members))
        values += members.values()
    functions = [f for f in _with_class_members(module) if isinstance(f, FunctionType)]
    for function in filter(_is_users, functions):  # The list grows by the helpers that they call.
        names = _global_names(function.__code__) & function.__globals__.keys()
        bindings = {name: function.__globals__[name] for name in names}
        resets.append(partial(function.__globals__.update, bindings))
        for cell in function.__closure__ or ():
            resets += (partial(setattr, cell, "cell_contents", v) for v in gc.get_referents(cell))
        named = _variables(function)
        functions += (f for f in named if isinstance(f, FunctionType) and f not in functions)
        values += named
    instances = (value for value in values if _is_users(type(value)))
    tables = [vars(value) for value in instances if hasattr(value, "__dict__")]
    values += [*tables, *(value for table in tables for value in table.values())]
    resets += filter(None, map(_snapshot_items, values))

    def reset() -> None:
        for undo in resets:
            undo()

    return reset


def _snapshot_items(value: Any) -> Callable[[], object] | None:
    """Return a function that restores a container or a small array in place, or else None."""
    if type(value) is Tensor and value.numel() <= _MAX_SNAPSHOT_SIZE:
        with suppress(RuntimeError, TypeError):  # NumPy cannot view every device, layout or dtype.
            value = value.detach().numpy()
    if type(value) is np.ndarray and value.flags.writeable and value.size <= _MAX_SNAPSHOT_SIZE:
        return partial(np.copyto, value, value.copy())
    if type(value) is list:
        return partial(value.__setitem__, slice(None), value.copy())
    if type(value) in (dict, defaultdict):
        return partial(_restore_items, value, dict(value))
    return None


def _restore_members(kind: type, members: dict[str, Any]) -> None:
    for name, value in members.items():
        if vars(kind).get(name) is not value:  # A compiled class refuses any assignment.
            setattr(kind, name, value)


def _restore_items(table: dict[Any, Any], items: dict[Any, Any]) -> None:
    for key in table.keys() - items.keys():
        del table[key]
    table.update(items)


def _is_users(definition: type | FunctionType) -> bool:
    return str(definition.__module__).partition(".")[0] not in _LIBRARIES


def _classes(module: nn.Module) -> set[type]:
    classes = {base for layer in module.modules() for base in type(layer).__mro__}
    return classes - {nn.Module, object}


def _with_class_members(module: nn.Module) -> list[Any]:
    """Return all that a module holds, or that the classes of its layers define."""
    members = [list(vars(base).values()) for base in _classes(module)]
    return list(reachable([module, members]).values())


def _state(objects: Objects) -> dict[int, Any]:
    """Return the mutable objects by address. For a tensor, that is the memory that it views."""
    return {
        key if type(value) in _CONTAINERS else _address(value): value
        for key, value in objects.items()
        if type(value) is OrderedDict or isinstance(value, _STATE)  # The first test is faster.
    }


def _address(value: object) -> int:
    if isinstance(value, Tensor):
        with suppress(RuntimeError, ValueError):  # Sparse and lazy tensors have no storage.
            return value.untyped_storage().data_ptr() or id(value)
    return id(value)


def _named_layers(objects: Iterable[Any]) -> Iterator[nn.Module | nn.Parameter]:
    """Yield the layers and weights in the variables of any function or ``forward`` method.

    No copy can redirect a global variable, or one that a class has captured.
    """
    for owner in filter(callable, objects):
        function = getattr(type(owner), "forward", owner)
        if isinstance(function, FunctionType):
            for value in _variables(function):
                if isinstance(value, nn.Module | nn.Parameter):
                    yield value


def _variables(function: FunctionType) -> list[Any]:
    """Return the values of the global and the captured variables that a function reads."""
    return [*map(function.__globals__.get, _global_names(function.__code__)), *_captured(function)]


@lru_cache(maxsize=1024)
def _global_names(code: CodeType) -> frozenset[str]:
    names = (step.argval for step in dis.get_instructions(code) if step.opname == "LOAD_GLOBAL")
    nested = (_global_names(inner) for inner in code.co_consts if isinstance(inner, CodeType))
    return frozenset(names).union(*nested)


def _captured(function: FunctionType) -> list[Any]:
    """Return the values of a function's closure and default arguments."""
    variables = gc.get_referents(*function.__closure__ or ())  # This skips unassigned ones.
    return [*variables, *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]


def _referents(value: Any) -> list[Any]:  # noqa: PLR0911  # one return per type
    """Return what an object holds directly."""
    if isinstance(value, nn.Module):
        return _layer_referents(value)
    if str(type(value).__module__).partition(".")[0] in _OPAQUE_PACKAGES:
        return []
    attributes = []
    with suppress(AttributeError):  # `vars` could call the user's `__getattr__`.
        attributes.append(object.__getattribute__(value, "__dict__"))
    if isinstance(value, Tensor):
        return attributes
    if hasattr(type(value), "__globals__"):  # a function of Python or Cython
        return [*attributes, value.__closure__, value.__defaults__, value.__kwdefaults__]
    if isinstance(value, weakref.ref):
        return [value()]
    if isinstance(value, np.ndarray):
        return list(value.flat) if value.dtype == object else [value.base]
    # The garbage collector also sees into slots and built-in types, such as a `functools.cache`.
    return [*attributes, *gc.get_referents(value)]


def _layer_referents(layer: nn.Module) -> list[Any]:
    attributes = vars(layer)
    if isinstance(layer, torch.jit.ScriptModule):  # Its state is in C++.
        return [attributes, *layer.parameters(recurse=False), *layer.buffers(recurse=False)]
    # A compiled module wraps its own call in the compiler's functions, and a copy drops them.
    if "_orig_mod" in layer._modules:
        return [value for name, value in attributes.items() if name in _BASE_ATTRIBUTES]
    if attributes.get("_compiled_call_impl"):
        return [value for name, value in attributes.items() if name != "_compiled_call_impl"]
    return [attributes, *gc.get_referents(layer)]

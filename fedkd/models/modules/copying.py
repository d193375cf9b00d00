"""Copies of a user's module that use their own layers, also in lambdas and hooks.

``deepcopy`` does not copy functions. After ``self.encode = lambda x: self.hidden(x)``, a plain copy
would therefore call the layer of the original, and its own layer would never be trained.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import partial
from operator import attrgetter
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any, TypeVar

from torch import Tensor, nn

from fedkd.models.determinism import fork_rng
from fedkd.models.device import module_device

ModuleT = TypeVar("ModuleT", bound=nn.Module)
MAX_COPIED_WEIGHTS = 2**20  # per parameter, since a large one is too slow to copy for each record
_NEVER_COPIED = (type(None), int, float, str, bytes, type, ModuleType)


def copy_module(module: ModuleT, shared: Sequence[Tensor] = ()) -> ModuleT:
    """Copy a module, even with closures, lazy buffers or derived weights.

    Args:
        module: The module.
        shared: Its tensors, of any shape, that both modules will use.
    """
    copies: dict[int, Any] = {id(tensor): tensor for tensor in shared}
    contents = _reachable(module)
    for value in contents.values():
        if type(value) in (dict, OrderedDict, set) and not value:
            # Each layer has a dozen of these for hooks, which would take most of `deepcopy`'s time.
            copies[id(value)] = type(value)()
        elif isinstance(value, nn.UninitializedBuffer):
            copies[id(value)] = nn.UninitializedBuffer()
        elif isinstance(value, Tensor) and not value.is_leaf:
            copies[id(value)] = value.detach().clone()
    functions = [value for value in contents.values() if isinstance(value, FunctionType)]
    if functions:
        _copy_functions(functions, module, copies)
    copied = deepcopy(module, copies)
    for name, weight in copied.named_parameters():
        if not isinstance(weight, nn.Parameter):  # TorchScript's clones would get no gradients.
            weight.detach_().requires_grad_(attrgetter(name)(module).requires_grad)
    # `deepcopy` binds a method, such as a replaced `forward`, to the copy but keeps its function.
    for layer in copied.modules():
        for name, value in vars(layer).items():
            if isinstance(value, MethodType) and id(value.__func__) in copies:
                vars(layer)[name] = MethodType(copies[id(value.__func__)], value.__self__)
    return copied


@contextmanager
def isolated(module: ModuleT) -> Iterator[ModuleT]:
    """Yield a copy for one private record, which then cannot affect the outputs for later ones.

    Even in evaluation mode, ``forward`` may update running statistics or draw random numbers.
    """
    large = [weight for weight in module.parameters() if weight.numel() > MAX_COPIED_WEIGHTS]
    with fork_rng(0, module_device(module)):
        yield copy_module(module, shared=large)


def _copy_functions(
    functions: list[FunctionType], module: nn.Module, copies: dict[int, Any]
) -> None:
    """Add the functions that refer to a part of ``module`` to ``copies``, the memo of ``deepcopy``.

    Their other variables stay shared, such as a tokenizer or a list to which a hook logs.
    """
    parts = _reachable(module, skip=(FunctionType,))
    mutable_parts = {key for key, part in parts.items() if not isinstance(part, tuple)}

    def refers_to_module(value: object) -> bool:
        return not mutable_parts.isdisjoint(_reachable(value))

    def redirect(value: Any) -> Any:
        return deepcopy(value, copies) if refers_to_module(value) else value

    # A function and its module refer to each other, so all functions must exist, with empty
    # variables, before the first variable is copied.
    functions = list(filter(refers_to_module, functions))
    cells = [cell for f in functions for cell in f.__closure__ or () if refers_to_module(cell)]
    new_cells = {id(cell): CellType() for cell in cells}
    for function in functions:
        closure = tuple(new_cells.get(id(cell), cell) for cell in function.__closure__ or ())
        new = FunctionType(function.__code__, function.__globals__, closure=closure)
        vars(new).update(vars(function))
        copies[id(function)] = new
    for cell in cells:
        new_cells[id(cell)].cell_contents = deepcopy(cell.cell_contents, copies)
    for function in functions:
        new = copies[id(function)]
        new.__defaults__ = tuple(map(redirect, function.__defaults__ or ()))
        keywords = function.__kwdefaults__ or {}
        new.__kwdefaults__ = {name: redirect(value) for name, value in keywords.items()}


def _reachable(root: object, skip: tuple[type, ...] = ()) -> dict[int, Any]:
    """Return an object and all that it holds by ID, apart from instances of ``skip``."""
    found = {}
    pending = [root]
    skipped = _NEVER_COPIED + skip
    while pending:
        value = pending.pop()
        if id(value) not in found and not isinstance(value, skipped):
            found[id(value)] = value
            pending += _referents(value)
    return found


def _referents(value: object) -> list[Any]:  # noqa: PLR0911  # one return per type
    """Return what an object holds directly. This excludes its class and any global variables."""
    if isinstance(value, dict):
        return list(value.values())
    if isinstance(value, list | tuple | set):
        return list(value)
    if isinstance(value, FunctionType):
        return [value.__closure__, value.__defaults__, value.__kwdefaults__]
    if isinstance(value, MethodType):
        return [value.__self__, value.__func__]
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, CellType):
        with suppress(ValueError):  # The variable was never assigned.
            return [value.cell_contents]
    if isinstance(value, nn.Module):
        # A compiled module wraps its own call in the compiler's functions, and a copy drops them.
        is_compiled = "_orig_mod" in value._modules
        state = nn.Module.__getstate__(value)  # type: ignore[no-untyped-call]  # untyped in PyTorch
        return list(value.children() if is_compiled else state.values())
    return list(vars(value).values()) if hasattr(value, "__dict__") else []

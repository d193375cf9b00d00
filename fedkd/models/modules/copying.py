"""Copies of a user's module that use their own layers, also in lambdas and hooks.

``deepcopy`` does not copy functions. After ``self.encode = lambda x: self.hidden(x)``, a plain copy
would therefore call the layer of the original, and its own layer would never be trained. Under
differential privacy, one record could also change that layer's statistics for the next record.

Such functions are replaced in the finished copy, since Python ignores them in the memo of
``deepcopy``. Every copy is then checked, and a module is refused if its copy is not independent.
"""

import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import partial
from operator import attrgetter, is_
from types import BuiltinMethodType, CellType, FunctionType, MethodType
from typing import Any

from torch import Tensor, nn

from fedkd.errors import ModelError
from fedkd.models.determinism import fork_rng
from fedkd.models.device import module_device
from fedkd.models.modules.references import REFERENCES, Objects, own_parts, reachable, shared_state

MAX_COPIED_WEIGHTS = 2**20  # per parameter, since a large one is too slow to copy for each record


def copy_module[ModuleT: nn.Module](module: ModuleT, shared: Sequence[Tensor] = ()) -> ModuleT:
    """Copy a module, even with closures, lazy buffers or derived weights.

    Args:
        module: The module.
        shared: Its tensors, of any shape, that both modules will use.

    Raises:
        ModelError: If the copy would share any other layer, tensor or container with the module.
    """
    copies: Objects = {id(tensor): tensor for tensor in shared}
    contents = reachable(module)
    references = []
    for value in contents.values():
        if type(value) in (dict, OrderedDict, set) and not value:
            # Each layer has a dozen of these for hooks, which would take most of `deepcopy`'s time.
            copies[id(value)] = type(value)()
        elif isinstance(value, nn.UninitializedBuffer):
            copies[id(value)] = nn.UninitializedBuffer(dtype=value.dtype)  # type: ignore[call-arg]  # missing from the stubs
        elif isinstance(value, Tensor) and not value.is_leaf:
            copies[id(value)] = value.detach().clone()
        elif isinstance(value, REFERENCES):
            references.append(value)
    copied = deepcopy(module, copies)
    if references:
        replacements = _copy_references(references, own_parts(module, contents), copies)
        for key, holder in reachable([copied, replacements]).items():
            if replacements and key not in contents:  # The original must not change.
                _replace_in(holder, replacements)
    if common := shared_state(module, contents, copied, shared):
        raise ModelError(
            f"A copy of the $key {type(module).__name__} would still use objects of the original, "
            "of the types $value, so clients or records could affect each other.",
            key="module",
            value=sorted({type(value).__name__ for value in common}),
            code="shared_state",
            hint="Reach every layer and tensor through `self` in a plain method, not through a "
            "global variable, a view or a cache. Remove any `__deepcopy__` that shares them.",
        )
    for name, weight in copied.named_parameters():
        if not isinstance(weight, nn.Parameter):  # TorchScript's clones would get no gradients.
            weight.detach_().requires_grad_(attrgetter(name)(module).requires_grad)
    return copied


@contextmanager
def isolated[ModuleT: nn.Module](module: ModuleT) -> Iterator[ModuleT]:
    """Yield a copy for one private record, which then cannot affect the outputs for later ones.

    Even in evaluation mode, ``forward`` may update running statistics or draw random numbers.
    """
    large = [weight for weight in module.parameters() if weight.numel() > MAX_COPIED_WEIGHTS]
    with fork_rng(0, module_device(module)):
        yield copy_module(module, shared=large)


def _copy_references(references: list[Any], parts: Objects, copies: Objects) -> Objects:
    """Return, by its ID, a replacement for each reference that leads to a part of the module.

    A function's other variables stay shared, such as a tokenizer or a list to which a hook logs.

    Args:
        references: The module's functions, built-in methods and weak references.
        parts: What belongs to the module.
        copies: The memo with which ``deepcopy`` has copied it.
    """
    mutable_parts = {key for key, part in parts.items() if not isinstance(part, tuple)}
    new_cells: dict[int, CellType] = {}  # Functions that shared a variable must still share it.

    def refers_to_module(value: object) -> bool:
        return not mutable_parts.isdisjoint(reachable(value))

    def redirect(value: Any) -> Any:
        if not refers_to_module(value):
            return value
        if isinstance(value, CellType):
            return new_cells.setdefault(id(value), CellType(deepcopy(value.cell_contents, copies)))
        return deepcopy(value, copies)

    replacements: Objects = {}
    for old in filter(refers_to_module, references):
        if isinstance(old, FunctionType):
            defaults = tuple(map(redirect, old.__defaults__ or ()))
            closure = tuple(map(redirect, old.__closure__ or ()))
            new = FunctionType(old.__code__, old.__globals__, old.__name__, defaults, closure)
            keywords = old.__kwdefaults__ or {}
            new.__kwdefaults__ = {name: redirect(value) for name, value in keywords.items()}
            vars(new).update({name: redirect(value) for name, value in vars(old).items()})
            replacements[id(old)] = new
        elif isinstance(old, BuiltinMethodType):  # such as `self.weight.matmul`
            replacements[id(old)] = getattr(redirect(old.__self__), old.__name__)
        elif type(old) is weakref.ref and id(old()) in copies:
            replacements[id(old)] = weakref.ref(copies[id(old())])
    return replacements


def _replace_in(holder: Any, replacements: Objects) -> None:
    """Replace what an object holds, in place. An instance's attributes are a dict of their own."""
    replace = partial(_replaced, replacements=replacements)
    if isinstance(holder, defaultdict):
        holder.default_factory = replace(holder.default_factory)
    if isinstance(holder, dict | list | deque):
        for key, old in list(holder.items() if isinstance(holder, dict) else enumerate(holder)):
            new = replace(old)
            if new is not old:
                holder[key] = new
    elif isinstance(holder, set):
        members = list(map(replace, holder))
        holder.clear()
        holder.update(members)
    elif isinstance(holder, CellType):
        with suppress(ValueError):  # The variable was never assigned.
            holder.cell_contents = replace(holder.cell_contents)
    elif isinstance(holder, FunctionType):
        holder.__defaults__ = replace(holder.__defaults__)
    elif isinstance(holder, partial):
        state = (replace(holder.func), replace(holder.args), holder.keywords, vars(holder))
        holder.__setstate__(state)  # type: ignore[attr-defined]  # missing from the stubs


def _replaced(value: Any, replacements: Objects) -> Any:
    """Return a value's replacement. Methods and tuples are immutable, so they are built anew."""
    if isinstance(value, MethodType) and id(value.__func__) in replacements:
        return MethodType(replacements[id(value.__func__)], value.__self__)
    if isinstance(value, tuple):
        items = [_replaced(item, replacements) for item in value]
        return (
            value if all(map(is_, items, value, strict=True)) else tuple.__new__(type(value), items)
        )
    return replacements.get(id(value), value)

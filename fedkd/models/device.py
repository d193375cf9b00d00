"""Models rest on the CPU, and are on a GPU only while they compute.

A simulation has far more models than a GPU can hold, and a result must load on a machine without
one. Models are therefore built and loaded on the CPU. A block of work, such as a training run, a
pass over a dataset or a client's step, moves its model with :func:`on_device`.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import nn

CPU = torch.device("cpu")
MAX_RESTING_FRACTION = 1 / 16  # of a GPU's free memory, which other processes share


@dataclass
class _Visit:
    """What to restore when the last of the open blocks of a module ends."""

    home: torch.device
    had_gradients: bool
    num_blocks: int = 1


_visits: dict[int, _Visit] = {}  # by the ID of the module
_lock = threading.RLock()


@contextmanager
def on_device(module: nn.Module, device: torch.device) -> Iterator[torch.device]:
    """Move a module to a device, and back when the block ends, even with an exception.

    Blocks can be nested, or overlap in threads that share a model. Only the first one moves the
    module and only the last one returns it, so a block around a loop saves the copies inside it.

    Args:
        module: The module. Its parameters keep their identity, but not their memory.
        device: Where to compute. Without an index, any device of this type will do.

    Yields:
        The device that the module is on.

    Example:
        >>> layer = nn.Linear(2, 3)
        >>> with on_device(layer, CPU) as device:
        ...     layer(torch.ones(2, device=device)).shape
        torch.Size([3])
    """
    visit = None
    try:
        with _lock:
            home = module_device(module)
            is_there = home.type == device.type and device.index in (None, home.index)
            visit = _visits.get(id(module))
            if visit is not None:
                visit.num_blocks += 1
            elif not is_there:
                had_gradients = any(weight.grad is not None for weight in module.parameters())
                visit = _visits[id(module)] = _Visit(home, had_gradients)
                move(module, device)
        yield module_device(module)
    finally:
        if visit is not None:
            _leave(module, visit)


def _leave(module: nn.Module, visit: _Visit) -> None:
    with _lock:
        visit.num_blocks -= 1
        if visit.num_blocks:
            return
        del _visits[id(module)]
        if not visit.had_gradients:  # Those of the last minibatch would double every later copy.
            module.zero_grad()
        move(module, visit.home)


def move(module: nn.Module, device: torch.device) -> None:
    """Like ``module.to(device)``, but include tensors in plain attributes, such as cached masks."""
    # A copy that is made in a caller's inference mode could never be trained again.
    weights = (weight for weight in module.parameters() if not nn.parameter.is_lazy(weight))
    is_inference = any(weight.is_inference() for weight in weights)
    with torch.inference_mode(is_inference), torch.no_grad():
        module.to(device)
        for layer in module.modules():
            for name, value in vars(layer).items():
                if isinstance(value, torch.Tensor):
                    vars(layer)[name] = _moved(value, device)


def _moved(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    copy = tensor.to(device)
    if copy is not tensor and tensor.is_leaf:  # `check_registered` must still find such a weight.
        copy.requires_grad_(tensor.requires_grad)
    return copy


def resting_device(device: torch.device, num_bytes: int) -> torch.device:
    """Return where to keep a cache for computations on ``device``: there, if it has ample room."""
    if device.type != "cuda":
        return CPU
    free, _ = torch.cuda.mem_get_info(device)
    return device if num_bytes <= MAX_RESTING_FRACTION * free else CPU


def module_device(module: nn.Module) -> torch.device:
    """Return the device of a module's parameters, or the CPU if it has none."""
    first = next(module.parameters(), None)
    return CPU if first is None else first.device

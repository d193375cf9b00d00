"""A simulated accelerator for testing device placement on CPU-only machines.

Its tensors report the ``meta`` device, so code that checks ``device.type == "cpu"`` takes the GPU
path. They wrap real CPU tensors, so results can be compared with a CPU run. As on a GPU, mixing
devices in one operation is an error, except for scalars and index tensors.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils._python_dispatch import TorchDispatchMode, return_and_correct_aliasing
from torch.utils._pytree import tree_flatten, tree_map

from fedkd.models.hf.sentence_encoder import BATCH_TOKENS

SECOND = torch.device("meta")
_INDEXED = {"index", "index_put", "index_put_", "_index_put_impl_", "_unsafe_index"}
_COPIES = {"_to_copy", "copy_", "to"}


class SecondDeviceError(RuntimeError):
    """An operation received tensors on different devices."""


class DeviceTensor(Tensor):
    """A tensor on the simulated device, backed by the CPU tensor ``values``."""

    values: Tensor

    @staticmethod
    def __new__(cls, values: Tensor) -> DeviceTensor:
        wrapped: DeviceTensor = Tensor._make_wrapper_subclass(
            cls,
            values.size(),
            strides=values.stride(),
            storage_offset=values.storage_offset(),
            dtype=values.dtype,
            device=SECOND,
        )
        wrapped.values = values
        return wrapped

    def __repr__(self, *, tensor_contents: object = None) -> str:
        return f"DeviceTensor({self.values!r})"

    @classmethod
    def __torch_dispatch__(
        cls, func: Any, types: Sequence[type], args: Any = (), kwargs: Any = None
    ) -> Any:
        return _compute(func, args, kwargs or {})


class SecondDevice(TorchDispatchMode):
    """Context in which ``tensor.to(SECOND)`` moves a tensor to the simulated device."""

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: Any = (), kwargs: Any = None
    ) -> Any:
        return _compute(func, args, kwargs or {})


def _compute(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run an operation on the CPU, raising :class:`SecondDeviceError` if it mixes devices."""
    name = func.overloadpacket.__name__
    leaves = tree_flatten((args, kwargs))[0]
    devices = [value for value in leaves if isinstance(value, torch.device)]
    if name not in _COPIES:
        _check_devices(name, args, [value for value in leaves if isinstance(value, Tensor)])
    cpu_args, cpu_kwargs = tree_map(_unwrap, (args, kwargs))
    result = func(*cpu_args, **cpu_kwargs)
    if devices:  # a new tensor, or a copy
        return tree_map(_wrap, result) if devices[0] == SECOND else result
    if name == "copy_":
        return args[0]
    if name == "_local_scalar_dense" or not any(
        isinstance(value, DeviceTensor) for value in leaves
    ):
        return result
    return return_and_correct_aliasing(func, args, kwargs, tree_map(_wrap, result))


def _wrap(value: Any) -> Any:
    return DeviceTensor(value) if isinstance(value, Tensor) else value


def _unwrap(value: Any) -> Any:
    """Return the CPU equivalent of a tensor or device argument."""
    if isinstance(value, torch.device):
        return torch.device("cpu")
    return value.values if isinstance(value, DeviceTensor) else value


def _check_devices(name: str, args: Any, tensors: Sequence[Tensor]) -> None:
    if name in _INDEXED and isinstance(args[0], DeviceTensor):
        tensors = [args[0], *(value for value in args[2:] if isinstance(value, Tensor))]
    wrapped = [value for value in tensors if isinstance(value, DeviceTensor)]
    if wrapped and any(value.dim() for value in tensors if not isinstance(value, DeviceTensor)):
        raise SecondDeviceError(f"{name} on tensors of two devices")


@contextmanager
def as_default_device() -> Iterator[Counter[tuple[str, str]]]:
    """Make it the device of whole jobs, and count the forward passes by layer and device type."""
    passes: Counter[tuple[str, str]] = Counter()

    def count(module: torch.nn.Module, _: Any) -> None:
        for weight in islice(module.parameters(recurse=False), 1):
            passes[type(module).__name__, weight.device.type] += 1

    with pytest.MonkeyPatch.context() as patch, register_module_forward_pre_hook(count):
        patch.delenv("FEDKD_DEVICE", raising=False)
        patch.setattr("fedkd._utils.runtime.available_devices", lambda: [SECOND.type, "cpu"])
        patch.setitem(BATCH_TOKENS, SECOND.type, BATCH_TOKENS["cpu"])
        autocast = torch.autocast  # which rejects this device, even if it is disabled
        patch.setattr(
            torch, "autocast", lambda _=None, *a, device_type=None, **k: autocast("cpu", *a, **k)
        )
        with SecondDevice():
            yield passes

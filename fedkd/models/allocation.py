"""A bound on the tensors that a saved model's settings may allocate.

A network is built from its settings before its weights are copied in. Without a bound, a single
number in a downloaded model's JSON could use up the machine's memory.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

SPARE_VALUES = 2**25  # for buffers and new layers, which have no saved weights
MIN_TENSOR_COST = 2**12  # in values, so that very many tiny layers are refused too
_FACTORIES = (torch.empty, torch.zeros, torch.ones, torch.full, torch.rand, torch.randn)


class AllocationLimit(TorchFunctionMode):
    """A context in which this thread may create tensors with a limited total number of values.

    Raises:
        ValueError: Instead of creating the tensor that would exceed ``num_values`` plus
            ``SPARE_VALUES``.

    Example:
        >>> with AllocationLimit(1000):
        ...     nn.Linear(10**6, 10**6)
        Traceback (most recent call last):
        ValueError: its settings describe a much larger network than its weights
    """

    def __init__(self, num_values: int) -> None:
        super().__init__()
        self.remaining = num_values + SPARE_VALUES

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Iterable[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if func in _FACTORIES:
            shape = kwargs.get("size", args)
            if shape and isinstance(shape[0], tuple | list):
                shape = shape[0]
            self.remaining -= max(math.prod(map(int, shape)), MIN_TENSOR_COST)
            if self.remaining < 0:
                raise ValueError("its settings describe a much larger network than its weights")
        return func(*args, **kwargs)


def limit_to(weights: Mapping[str, Tensor]) -> AllocationLimit:
    """Return a context for building the network that these tensors, of any shapes, belong to."""
    return AllocationLimit(2 * sum(tensor.numel() for tensor in weights.values()))


def restore_module[ModuleT: nn.Module](
    build: Callable[[], ModuleT], weights: Mapping[str, Tensor]
) -> ModuleT:
    """Build a network from untrusted settings, and return it with ``weights`` in evaluation mode.

    Raises:
        ValueError: If the network is much larger than the weights, before it is allocated.
        RuntimeError: If their names or shapes differ otherwise.
    """
    with limit_to(weights):
        module = build()
    module.load_state_dict(weights)
    return module.eval()

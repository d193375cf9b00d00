"""Helpers for the tests that are marked ``gpu``. They work on a real GPU and on its stand-in."""

import gc
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice

import pytest
import torch
from torch.nn import functional
from torch.nn.modules.module import register_module_forward_pre_hook

CUDA = torch.device("cuda", 0)


@contextmanager
def as_default_device() -> Iterator[Counter[tuple[str, str]]]:
    """Let models choose the GPU, and count the forward passes by layer and device type."""
    passes: Counter[tuple[str, str]] = Counter()

    def count(module, _):
        for weight in islice(module.parameters(recurse=False), 1):
            passes[type(module).__name__, weight.device.type] += 1

    with pytest.MonkeyPatch.context() as patch, register_module_forward_pre_hook(count):
        patch.delenv("FEDKD_DEVICE", raising=False)
        yield passes


@contextmanager
def comparable_devices() -> Iterator[None]:
    """Remove the intended differences between devices: bfloat16, and their random numbers."""
    dropout = functional.dropout
    attention = functional.scaled_dot_product_attention

    def dropout_from_cpu(values, p=0.5, training=True, inplace=False):
        return values * dropout(torch.ones(values.shape), p, training).to(values)

    def attention_without_dropout(*arguments, dropout_p=0.0, **options):
        return attention(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "is_bf16_supported", lambda **_: False)
        patch.setattr(torch, "randn_like", lambda like: torch.randn(like.shape).to(like))
        patch.setattr(functional, "dropout", dropout_from_cpu)
        patch.setattr(functional, "scaled_dot_product_attention", attention_without_dropout)
        yield


@contextmanager
def leaves_no_memory() -> Iterator[None]:
    """Fail unless the block frees all its device memory, without a garbage collection."""
    gc.collect()
    before = _tensor_bytes()
    gc.disable()
    try:
        yield
        left = _tensor_bytes() - before
        assert left == 0, f"{left} bytes are left on the device"
    finally:
        gc.enable()


def _tensor_bytes() -> int:
    if torch.backends.cuda.is_built():  # cuBLAS keeps workspaces, which belong to no tensor.
        torch._C._cuda_clearCublasWorkspaces()
    return torch.cuda.memory_allocated()

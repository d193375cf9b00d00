"""Inspection of the layers of a user's module, by a forward pass on dummy inputs."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch import Tensor, nn

from fedkd.models.determinism import fork_rng
from fedkd.models.modules.adapter import copy_module, forward

TOLERANCE = 1e-5


@torch.no_grad()
def find_head(module: nn.Module, samples: Any) -> nn.Sequential | None:
    """Return the linear layers with ReLUs between them in which a module ends, if it does.

    This also marks the last one for ``output_layer``, since layers may be defined in any order.
    """
    calls: list[tuple[nn.Linear, Tensor]] = []

    def record(layer: nn.Linear, inputs: tuple[Tensor, ...]) -> None:
        if inputs:
            calls.append((layer, inputs[0]))

    with ExitStack() as hooks:
        for child in module.modules():
            if isinstance(child, nn.Linear):
                hooks.enter_context(child.register_forward_pre_hook(record))
        expected = forward(module, samples, "forward").log_softmax(dim=1)
    called = [layer for layer, _ in calls]
    if called:
        vars(called[-1])["is_output"] = True
    for start, (_, features) in enumerate(calls):
        layers = called[start:]
        if all(_is_plain(layer) and called.count(layer) == 1 for layer in layers):
            head = nn.Sequential(*[part for layer in layers for part in (nn.ReLU(), layer)][1:])
            with suppress(RuntimeError):  # The layers' sizes do not match.
                if _is_close(head(features).log_softmax(dim=-1), expected):
                    return head
    return None


@torch.no_grad()
def find_row_mixing(module: nn.Module, samples: Any) -> list[str]:
    """Name the layers, or else "forward", through which one sample affects another's logits."""
    names = [
        f"{name} ({type(layer).__name__})"
        for name, layer in module.named_modules()
        if isinstance(layer, nn.modules.batchnorm._BatchNorm)
        or getattr(layer, "track_running_stats", False)
    ]

    def first_logits(batch: Any) -> Tensor:
        with fork_rng(0, next(module.parameters()).device):  # the same dropout masks
            return forward(copy_module(module).train(), batch, "forward")[0]

    repeated = samples.copy()
    repeated[1] = samples[0]
    if names or _is_close(first_logits(samples), first_logits(repeated)):
        return names
    return ["forward"]


def _is_plain(layer: nn.Linear) -> bool:
    """Whether it is an ordinary trainable layer, whose per-sample gradients DP-SGD can derive."""
    return (
        type(layer) is nn.Linear
        and [name for name, _ in layer.named_parameters()] == ["weight", "bias"]
        and all(p.requires_grad and p.dtype == torch.float32 for p in layer.parameters())
        and not (layer._forward_hooks or layer._forward_pre_hooks)
    )


def _is_close(first: Tensor, second: Tensor) -> bool:
    return first.shape == second.shape and torch.allclose(first, second, atol=TOLERANCE)

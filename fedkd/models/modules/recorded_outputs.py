"""Recorded outputs, which show whether a loaded module still computes the same function.

Only a module's ``state_dict`` is saved. Its outputs also depend on its code, on the variables that
this reads and on its other attributes, any of which can differ when it is loaded.
"""

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from typing import Any, Self

import numpy as np
import torch
from pydantic import BaseModel
from torch import nn

from fedkd._utils.arrays import Float64Array
from fedkd._utils.random_state import own_random_state
from fedkd.errors import ModelError
from fedkd.models.determinism import fork_rng
from fedkd.models.device import module_device, on_device
from fedkd.models.modules.adapter import forward
from fedkd.models.modules.copying import copy_module, isolated
from fedkd.models.modules.references import random_generators, snapshot_variables

# Tolerances are fractions of the largest logit.
LOCAL_TOLERANCE = 1e-5
PORTABLE_TOLERANCE = 2e-2  # GPUs convolve float32 in TensorFloat-32, whose epsilon is 1e-3.
HALF_PRECISION_EPSILONS = 10  # the tolerance of modules in float16 or bfloat16
MIN_SCALE = 0.1  # Logits near zero are differences of larger terms, and have their rounding errors.
MAX_CHANGED_FRACTION = 0.25  # Rounding can flip a sample's hard decision, such as a top-k routing.
NEW_WORDS = (" qzxv\u0298", " vxzq\u0297")  # Each also has a letter of its own.
OUTLIER_SCALE = 100  # of inputs that should move even a slow average or a running maximum

_only_logs_changes = ContextVar("only_logs_changes", default=False)


@contextmanager
def only_log_changed_outputs(*, enabled: bool) -> Iterator[None]:
    """Let modules with changed outputs load, for a deployed client that answers a request.

    One private sample can change a value that a teacher does not save, such as a running maximum.
    The coordinator would learn of that sample if the teacher then failed to load.
    """
    with _only_logs_changes.set(enabled):
        yield


def report_changed_outputs(factory: str) -> None:
    """Raise ``ModelError`` for a factory's module, except in :func:`only_log_changed_outputs`."""
    error = ModelError(
        "The module of the $key $value computes other outputs than when it was saved.",
        key="factory",
        value=factory,
        code="changed_outputs",
        hint="Restore the code and the variables with which it was trained. If it has random or "
        "updated values, store them with `register_buffer` and train it again.",
    )
    if not _only_logs_changes.get():
        raise error
    logging.getLogger(__name__).warning("%s", error)


class RecordedOutputs(BaseModel, frozen=True):
    """A module's logits in evaluation mode, on inputs that must not be private.

    Attributes:
        logits: One list per sample.
        tolerance: The rounding error to allow, as a fraction of the largest logit.
    """

    logits: list[list[float]]
    tolerance: float

    @classmethod
    def record(
        cls, module: nn.Module, batches: Sequence[Any], device: torch.device, *, portable: bool
    ) -> Self | None:
        """Record the outputs, or return None if the module itself cannot repeat them.

        This raises no error, since that could depend on weights from private samples.

        Args:
            module: The module, which is not changed.
            batches: Arguments of its ``forward``.
            device: Where to compute.
            portable: Whether they must hold on other machines. Those round differently, and draw
                other random numbers from the same seed, as for Monte Carlo dropout.
        """
        try:
            with _trial_copy(module, device) as copy:
                first = _logits(copy, batches, seed=0)
                second = _logits(copy, batches, seed=1 if portable else 0)
        except Exception:  # The user's code may reject made-up inputs in any way.
            return None
        tolerance = PORTABLE_TOLERANCE if portable else LOCAL_TOLERANCE
        is_repeatable = (_relative_errors(second, first) <= tolerance / 100).all()
        if not is_repeatable:
            return None
        return cls(logits=first.tolist(), tolerance=max(tolerance, _rounding_error(module)))

    def matches(self, module: nn.Module, batches: Sequence[Any], device: torch.device) -> bool:
        """Return whether a module computes these outputs from the same batches.

        Args:
            module: The module, which is not changed.
            batches: Arguments of its ``forward``.
            device: Where to compute.
        """
        try:
            with _trial_copy(module, device) as copy:
                logits = _logits(copy, batches, seed=0)
        except MemoryError, torch.OutOfMemoryError:
            raise
        except Exception:  # The recorded module accepted these batches.
            return False
        expected = np.array(self.logits)
        if logits.shape != expected.shape:
            return False
        tolerance = max(self.tolerance, _rounding_error(module))
        is_close = _relative_errors(logits, expected) <= tolerance
        return bool(np.mean(~is_close) <= MAX_CHANGED_FRACTION)


def check_independent_outputs(
    module: nn.Module, example: Any, others: Sequence[Any], device: torch.device
) -> None:
    """Refuse a module if running one copy changes the outputs of the next.

    This finds state that belongs to no copy, such as a running mean or a growing vocabulary in a
    global variable. That state is reset afterward, or a second trial might find it saturated.

    Args:
        module: The module.
        example: A batch that its ``forward`` accepts.
        others: Further made-up batches.
        device: Where the copies compute, one at a time.

    Raises:
        ModelError: If the outputs for ``example`` depend on the batches that other copies saw.
    """
    # A module may draw from the user's own generator, so that must be rewound.
    states = [(generator, generator.__reduce__()[2]) for generator in random_generators(module)]

    reset = snapshot_variables(module)

    def outputs(batch: Any) -> Float64Array:
        for generator, state in states:
            generator.__setstate__(state)
        with _trial_copy(module, device) as copy:
            return _logits(copy, [batch], seed=0)

    before = outputs(example)
    values = np.asarray(example)
    if values.dtype.kind == "f":
        others = [*others, OUTLIER_SCALE * example, -OUTLIER_SCALE * example]
    elif values.dtype.kind == "U":  # A vocabulary only moves the words that it has not seen yet.
        first, second = (np.char.add(values, word).tolist() for word in NEW_WORDS)
        others = [*others, first]
        with suppress(Exception):  # The user's code may reject unknown words in any way.
            before = outputs(second)
            example = second
        reset()
    training = copy_module(module)
    training.train()
    with isolated(module) as predicting, own_random_state(0), torch.no_grad():
        for copy in (training, predicting):
            with on_device(copy, device):
                for batch in others:
                    with suppress(Exception):  # The user's code may reject made-up inputs.
                        forward(copy, batch, "forward")
    is_same = (_relative_errors(outputs(example), before) <= LOCAL_TOLERANCE).all()
    reset()
    if np.isfinite(before).all() and not is_same:
        raise ModelError(
            "Running one copy of the module changes the outputs of another, so clients or records "
            "could affect each other.",
            code="shared_state",
            hint="Store every value that it updates with `register_buffer`, not in a global "
            "variable, a closure or its class. Draw random numbers with PyTorch.",
        )


@contextmanager
def _trial_copy(module: nn.Module, device: torch.device) -> Iterator[nn.Module]:
    """Yield a copy on a device, which may not have room for the original as well."""
    # An isolated copy shares its large weights, and so would take the original's along.
    is_there = module_device(module).type == device.type
    copying = isolated(module) if is_there else nullcontext(copy_module(module))
    with copying as copy, on_device(copy, device):
        yield copy


def _logits(module: nn.Module, batches: Sequence[Any], *, seed: int) -> Float64Array:
    """Return the logits of all batches without autocast, shape (num_samples, num_classes)."""
    device = module_device(module)
    module.eval()
    no_autocast = torch.autocast(device.type, enabled=False)
    with own_random_state(seed), fork_rng(seed, device), no_autocast, torch.no_grad():
        logits = torch.cat([forward(module, batch, "forward").cpu() for batch in batches])
    return logits.double().numpy()


def _relative_errors(logits: Float64Array, expected: Float64Array) -> Float64Array:
    """Return each sample's largest error, shape (num_samples,), or NaN for non-finite logits."""
    scale = max(np.abs(expected).max(), MIN_SCALE)
    with np.errstate(all="ignore"):
        return np.asarray(np.abs(logits - expected).max(axis=1) / scale)


def _rounding_error(module: nn.Module) -> float:
    """Return the tolerance that the least precise of a module's parameters needs."""
    dtypes = {weight.dtype for weight in module.parameters() if weight.is_floating_point()}
    return HALF_PRECISION_EPSILONS * max((torch.finfo(dtype).eps for dtype in dtypes), default=0)

"""Detect training that has diverged, which would otherwise leave a useless model unnoticed.

Divergence is an error everywhere but in a deployed client's reply to the server. The server chooses
the weights and targets that the client trains on, so it could make training overflow on one record
alone. A failed request would then reveal that the client has this record.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from fedkd.errors import ModelError

if TYPE_CHECKING:
    from torch import Tensor, nn

DIVERGED = "diverged"  # the code of the error
_IS_TOLERATED = ContextVar("tolerates_divergence", default=False)


@contextmanager
def tolerate_divergence() -> Iterator[None]:
    """Turn off :func:`check_divergence` inside the block, where a failure must not be visible."""
    with _IS_TOLERATED.set(True):
        yield


def check_divergence(module: nn.Module | None = None, *, has_finite_outputs: bool = True) -> None:
    """Raise an error if a trained model is not finite, except in :func:`tolerate_divergence`.

    Args:
        module: The trained module, if the caller has it.
        has_finite_outputs: Whether its loss or predictions are finite, if the caller knows.
            Weights can be finite, and yet so large that the outputs overflow.

    Raises:
        ModelError: With the code ``DIVERGED``, for a NaN weight or outputs that are not finite.
    """
    if _IS_TOLERATED.get():
        return
    weights = () if module is None else module.parameters()
    if not has_finite_outputs or any(_has_nan(weight.detach()) for weight in weights):
        raise ModelError(
            "Training diverged: the weights or outputs are NaN or infinite. Lower $key.",
            key="model.learning_rate",
            code=DIVERGED,
            hint="If you wrote the module or the loss, check that its gradients are finite.",
        )


def _has_nan(weight: Tensor) -> bool:
    return bool(weight.sum().isnan() and weight.isnan().any())  # The sum is far cheaper to check.

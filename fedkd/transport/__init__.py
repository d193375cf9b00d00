"""Optimal transport between class distributions.

:func:`sinkhorn_loss` is a standalone loss for any PyTorch classifier. ``ground_cost`` builds the
cost matrix, and ``solver`` selects a closed form or ``sinkhorn``. Sinkhorn runs in ``_kernels`` on
the CPU, and in ``kernel_domain`` or, for small ε, ``log_domain`` on a GPU.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from fedkd.transport.solver import sinkhorn_loss

__all__ = ["sinkhorn_loss"]
__getattr__, __dir__, _ = lazy_loader.attach(__name__, submod_attrs={"solver": __all__})

"""Optimal transport between label distributions.

``ground_cost`` says how far apart labels are, ``solver`` chooses how transport under that cost is
computed (a closed form, ``sinkhorn``, or geomloss's unconverged steps for comparison), and
``barycenter`` finds the distribution that is closest to several. Below ``sinkhorn`` stand its three
domains: ``compiled`` (with ``products``, ``elimination`` and ``vectors``) on the CPU,
``kernel_domain`` on a GPU, and where ε is too small for either ``stabilized``, on a GPU
``log_domain``.

:func:`sinkhorn_loss` stands alone, for any classifier in PyTorch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from fedkd.transport.solver import sinkhorn_loss

__all__ = ["sinkhorn_loss"]
__getattr__, __dir__, _ = lazy_loader.attach(__name__, submod_attrs={"solver": __all__})

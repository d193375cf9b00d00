"""Optimal transport between class distributions.

``ground_cost`` builds the cost matrix, and ``solver`` selects a closed form, ``sinkhorn`` or POT
(``exact``). Sinkhorn runs in ``_kernels`` on the CPU, and in ``kernel_domain`` or, for small ε,
``log_domain`` on a GPU. The public interface is :func:`fedkd.losses.knot_loss`.
"""
